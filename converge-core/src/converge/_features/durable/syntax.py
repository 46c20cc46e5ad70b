"""What the source of a function says about its calls. No I/O."""

from __future__ import annotations

import ast
import warnings
import zlib
from functools import cached_property
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

LOOP: Final = -1
_TRIED: Final = -2
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_EXITS = (ast.Return, ast.Raise, ast.Continue, ast.Break)
_WITHOUT_CLEANUP = ("timeout", "TaskGroup", "task_group", "Semaphore", "semaphore")


class Function:
    """One version of a function. A *position* is the number of a node, so comments and formatting do not count."""

    def __init__(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        self.name = node.name
        self.text = ast.unparse(node)
        self.version = checksum(self.text)
        self._nodes: list[ast.AST] = []
        self._spans: dict[ast.AST, range] = {}  # the positions of each node and its parts
        self._number(node)
        self._statements = [
            (self._span(head), checksum(", ".join(map(ast.unparse, head))))
            for statement in self._nodes[1:]
            for head in _heads(statement)
            if any(_may_call(part) for each in head for part in ast.walk(each))
        ]
        self.statements = [text for _, text in self._statements]
        """The checksums of the statements that may make a call."""

    @cached_property
    def caught(self) -> frozenset[str]:
        """The names of the classes in its `except` clauses."""
        return frozenset(name for each in self._nodes if isinstance(each, ast.ExceptHandler) for name in _names(each))

    @cached_property
    def may_clean_up(self) -> bool:
        """Whether it may make a call because it is cancelled."""
        return bool(self._with_cleanup)

    def has_cleanup_at(self, position: int) -> bool:
        """Return whether a block around `position` may make calls after a cancel."""
        return any(position in span for span in self._with_cleanup)

    @cached_property
    def _with_cleanup(self) -> list[range]:
        return [self._spans[each] for each in self._nodes if any(_cleanups_of(each))]

    def position_of(self, start: tuple[int, int], end: tuple[int, int]) -> int:
        """Return the position of the innermost node around the text between two lines and columns."""
        around = (
            at
            for at, each in enumerate(self._nodes)
            if isinstance(each, ast.stmt | ast.expr) and (each.lineno, each.col_offset) <= start
            if end <= (each.end_lineno or 0, each.end_col_offset or 0)
        )
        return max(around, default=0)

    def statement_at(self, position: int) -> int:
        """Return the checksum of the statement at `position`; for a compound one, that of its first line."""
        return next((text for span, text in self._statements if position < span.stop), 0)

    def is_in_finally(self, position: int) -> bool:
        """Return whether the code at `position` runs however a block ends."""
        blocks = (each.finalbody for each in self._nodes if isinstance(each, ast.Try | ast.TryStar))
        return self.name == "__aexit__" or any(position in self._span(block) for block in blocks)

    def choices_at(self, position: int) -> dict[ast.AST, int]:
        """Return which arm of each choice leads to `position`. It is negative for the body of a loop or a `try`."""
        return {choice: arm for span, choice, arm in self._arms if position in span}

    def conditions_at(self, position: int) -> set[tuple[ast.AST, int]]:
        """Like `choices_at`, for the arms that need a condition or an error."""
        return {each for each in self.choices_at(position).items() if each[1] >= 0}

    @cached_property
    def _arms(self) -> list[tuple[range, ast.AST, int]]:
        arms: list[tuple[Sequence[ast.AST], ast.AST, int]] = []
        for node in self._nodes:
            if isinstance(node, ast.If):
                arms += [(node.body, node, 0), (node.orelse, node, 1)]
            elif isinstance(node, ast.IfExp):
                arms += [([node.body], node, 0), ([node.orelse], node, 1)]
            elif isinstance(node, ast.Match):
                arms += [(case.body, node, arm) for arm, case in enumerate(node.cases)]
            elif isinstance(node, ast.Try | ast.TryStar):
                arms += [(node.body, node, _TRIED), (node.orelse, node, _TRIED)]
                arms += [(handler.body, node, arm) for arm, handler in enumerate(node.handlers)]
            elif isinstance(node, ast.For | ast.AsyncFor | ast.While):
                arms.append((node.body, node, LOOP))
            elif isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
                arms.append(([node], node, LOOP))
            for block in (each for _, each in ast.iter_fields(node) if isinstance(each, list)):
                for at, each in enumerate(block):  # what follows `if …: return` is its other arm
                    if isinstance(each, ast.If) and each in self._spans and isinstance(each.body[-1], _EXITS):
                        arms.append((block[at + 1 :], each, 1))
        return [(self._span(nodes), choice, arm) for nodes, choice, arm in arms]

    def _number(self, node: ast.AST) -> None:
        start = len(self._nodes)
        self._nodes.append(node)
        for child in ast.iter_child_nodes(node) if not start or not isinstance(node, _DEFINITIONS) else ():
            self._number(child)
        self._spans[node] = range(start, len(self._nodes))

    def _span(self, nodes: Sequence[ast.AST]) -> range:
        return range(self._spans[nodes[0]].start, self._spans[nodes[-1]].stop) if nodes else range(0)


def parse(text: bytes) -> ast.Module:
    """Return the tree of a module, without the docstrings of its functions. Raises `SyntaxError` or `ValueError`."""
    with warnings.catch_warnings(action="ignore"):  # importing it has shown them
        tree = ast.parse(text)
    for node in ast.walk(tree):
        if isinstance(node, _DEFINITIONS) and ast.get_docstring(node) is not None and len(node.body) > 1:
            del node.body[0]
    return tree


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


def _cleanups_of(node: ast.AST) -> list[list[str]]:
    """Return, by block, the text of each call that a statement may make when a cancellation passes through it."""
    if isinstance(node, ast.AsyncWith):
        managers = (ast.unparse(item.context_expr) for item in node.items)
        return [[each] for each in managers if not any(word in each for word in _WITHOUT_CLEANUP)]
    if not isinstance(node, ast.Try | ast.TryStar):
        return []
    handlers = (each.body for each in node.handlers if _names(each) & {"BaseException", "CancelledError"})
    return [_calls_in(block) for block in (node.finalbody, *handlers)]


def _calls_in(block: list[ast.stmt]) -> list[str]:
    parts = (part for statement in block for part in ast.walk(statement))
    calls = (part for part in parts if isinstance(part, ast.Await) or getattr(part, "attr", "").startswith("submit"))
    return [*map(ast.unparse, calls)]


def _heads(node: ast.AST) -> list[list[ast.AST]]:
    """Return a simple statement, or the expressions in the first line of a compound one.

    The items of a `with` count as one, since a frame of Python 3.11 does not tell which of them it is entering.
    """
    if isinstance(node, _DEFINITIONS) or not isinstance(node, ast.stmt | ast.match_case):
        return []
    if isinstance(node, ast.With | ast.AsyncWith):
        return [[item.context_expr for item in node.items]]
    if hasattr(node, "body") or isinstance(node, ast.Match):
        return [[each] for each in ast.iter_child_nodes(node) if isinstance(each, ast.expr)]
    return [[node]]


def _may_call(node: ast.AST) -> bool:
    """Return whether `node` may run other code. A name may be that of a generator, or of an object with a property."""
    return isinstance(node, ast.Call | ast.Await) or (isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load))


def _names(handler: ast.ExceptHandler) -> set[str]:
    if handler.type is None:
        return {"BaseException"}
    return {getattr(each, "id", None) or getattr(each, "attr", "") for each in ast.walk(handler.type)}
