"""What the source of a function says about its calls. No I/O."""

from __future__ import annotations

import ast
import zlib
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

__all__ = ["Function", "Position", "checksum", "function_at"]

Position = tuple[int, int]
"""A line, counted from that of the `def`, and a column."""

_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_EXITS = (ast.Return, ast.Raise, ast.Continue, ast.Break)
_WITHOUT_CLEANUP = ("timeout", "TaskGroup", "task_group", "Semaphore", "semaphore")


class _Span(NamedTuple):
    start: Position
    end: Position

    def has(self, position: Position) -> bool:
        return self.start <= position < self.end


class Function:
    """One version of a function. Comments and formatting do not count."""

    def __init__(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        self.name, self.first_line = node.name, node.lineno
        self._node = node
        self._nodes = [*_own_nodes(node)]
        self._statements = [
            (self._span([each]), checksum(ast.unparse(each)))
            for statement in self._nodes
            if isinstance(statement, ast.stmt | ast.match_case) and not isinstance(statement, _DEFINITIONS)
            for each in _heads(statement)
            if any(isinstance(part, ast.Call | ast.Await) for part in ast.walk(each))
        ]
        self.statements = [text for _, text in self._statements]
        """The checksums of the statements that call or await something."""

    @cached_property
    def text(self) -> str:
        """Its code, in a standard form."""
        return ast.unparse(self._node)

    @cached_property
    def version(self) -> int:
        """A checksum of its code."""
        return checksum(self.text)

    @cached_property
    def layout(self) -> int:
        """A checksum that also covers where its statements stand."""
        return checksum(repr((self.version, self._statements)))

    @cached_property
    def caught(self) -> frozenset[str]:
        """The names of the classes in its `except` clauses."""
        return frozenset(name for each in self._nodes if isinstance(each, ast.ExceptHandler) for name in _names(each))

    @cached_property
    def may_clean_up(self) -> bool:
        """Whether it may make a call because it is cancelled."""
        blocks: list[list[ast.stmt]] = []
        for node in self._nodes:
            if isinstance(node, ast.Try | ast.TryStar):
                blocks.append(node.finalbody)
            elif isinstance(node, ast.ExceptHandler) and _names(node) & {"BaseException", "CancelledError"}:
                blocks.append(node.body)
            elif isinstance(node, ast.AsyncWith):
                managers = (ast.unparse(item.context_expr) for item in node.items)
                if not all(any(word in each for word in _WITHOUT_CLEANUP) for each in managers):
                    return True
        parts = (part for block in blocks for statement in block for part in ast.walk(statement))
        return any(isinstance(part, ast.Await) or getattr(part, "attr", "").startswith("submit") for part in parts)

    def statement_at(self, position: Position) -> int:
        """Return the checksum of the statement at `position`."""
        on_line = [(span, text) for span, text in self._statements if span.start[0] <= position[0] <= span.end[0]]
        return next((text for span, text in on_line if span.has(position)), on_line[0][1] if on_line else 0)

    def is_in_finally(self, position: Position) -> bool:
        """Return whether the code at `position` runs however a block ends."""
        blocks = (each.finalbody for each in self._nodes if isinstance(each, ast.Try | ast.TryStar) and each.finalbody)
        return self.name == "__aexit__" or any(self._span(block).has(position) for block in blocks)

    def choices_at(self, position: Position) -> dict[int, int]:
        """Return which arm of each choice leads to `position`. The body of a loop is arm -1 of that loop."""
        return {choice: arm for span, choice, arm in self._arms if span.has(position)}

    @cached_property
    def _arms(self) -> list[tuple[_Span, int, int]]:
        arms: list[tuple[list[ast.stmt] | list[ast.expr], ast.AST, int]] = []
        for node in (self._node, *self._nodes):
            if isinstance(node, ast.If):
                arms += [(node.body, node, 0), (node.orelse, node, 1)]
            elif isinstance(node, ast.IfExp):
                arms += [([node.body], node, 0), ([node.orelse], node, 1)]
            elif isinstance(node, ast.Match):
                arms += [(case.body, node, arm) for arm, case in enumerate(node.cases)]
            elif isinstance(node, ast.ExceptHandler):
                arms.append((node.body, node, 0))
            elif isinstance(node, ast.For | ast.AsyncFor | ast.While):
                arms.append((node.body, node, -1))
            for block in (each for _, each in ast.iter_fields(node) if isinstance(each, list)):
                for at, each in enumerate(block):  # what follows `if …: return` is its other arm
                    if isinstance(each, ast.If) and isinstance(each.body[-1], _EXITS):
                        arms.append((block[at + 1 :], each, 1))
        return [(self._span(nodes), id(choice), arm) for nodes, choice, arm in arms if nodes]

    def _span(self, nodes: list[ast.stmt] | list[ast.expr] | list[ast.stmt | ast.expr]) -> _Span:
        first, last = nodes[0], nodes[-1]
        end = (last.end_lineno or last.lineno) - self.first_line, last.end_col_offset or 0
        return _Span((first.lineno - self.first_line, first.col_offset), end)


def function_at(tree: ast.Module, line: int) -> ast.FunctionDef | ast.AsyncFunctionDef | None:
    """Return the innermost function whose body has this line."""
    around = [
        node
        for node in ast.walk(tree)
        if isinstance(node, _DEFINITIONS) and node.body[0].lineno <= line <= (node.end_lineno or 0)
    ]
    return max(around, key=lambda node: node.lineno, default=None)


def checksum(text: str) -> int:
    """Return 32 bits that stand for `text`."""
    return zlib.crc32(text.encode(errors="backslashreplace"))


def _own_nodes(node: ast.AST) -> Iterator[ast.AST]:
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, (*_DEFINITIONS, ast.ClassDef)):
            yield child
            yield from _own_nodes(child)


def _heads(statement: ast.stmt | ast.match_case) -> list[ast.stmt | ast.expr]:
    """Return a simple statement, or the expressions in the first line of a compound one."""
    if isinstance(statement, ast.With | ast.AsyncWith):
        return [item.context_expr for item in statement.items]
    if isinstance(statement, ast.match_case) or hasattr(statement, "body") or isinstance(statement, ast.Match):
        return [each for each in ast.iter_child_nodes(statement) if isinstance(each, ast.expr)]
    return [statement]


def _names(handler: ast.ExceptHandler) -> set[str]:
    if handler.type is None:
        return {"BaseException"}
    return {getattr(each, "id", None) or getattr(each, "attr", "") for each in ast.walk(handler.type)}
