"""What the source of a function says about its calls. No I/O.

A replay asks whether a call depends on a condition, and whether the function may make calls when it is cancelled.

- A *position* is the number of a node in the syntax tree, parents first. The *span* of a node is the range of the
  positions of the node and its parts.
- A *choice* is an `if`, a `match`, a `try` or a loop, and an *arm* is one of its blocks. Arms that need a condition or
  an error count from 0. The body of a loop is `LOOP`, and that of a `try` is `_TRIED`.
- A *statement head* is a statement without its blocks.

Journals store checksums, so the way in which they are computed must not change.
"""

import ast
import warnings
import zlib
from functools import cached_property
from typing import Final, NamedTuple
lazy from collections.abc import Iterator, Sequence

LOOP: Final = -1
_TRIED: Final = -2
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_EXITS = (ast.Return, ast.Raise, ast.Continue, ast.Break)
_WITHOUT_CLEANUP = ("timeout", "TaskGroup", "task_group", "Semaphore", "semaphore")


class _Arm(NamedTuple):
    nodes: Sequence[ast.AST]
    choice: ast.AST
    number: int


class Function:
    """One version of a function. A *position* is the number of a node, so comments and formatting do not count."""

    def __init__(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        self.name = node.name
        self._nodes: list[ast.AST] = []
        self._spans: dict[ast.AST, range] = {}  # the positions of each node and its parts
        self._assign_positions(node)

        self._statements: list[tuple[range, int]] = []  # the span and the checksum of each head that may make a call
        for statement in self._nodes[1:]:
            for head in _statement_heads(statement):
                if any(_may_call(part) for top in head for part in ast.walk(top)):
                    text = ", ".join(map(ast.unparse, head))
                    self._statements.append((self._span(head), checksum(text)))

    @cached_property
    def caught(self) -> frozenset[str]:
        """The names of the classes in its `except` clauses."""
        return frozenset(
            name for node in self._nodes if isinstance(node, ast.ExceptHandler) for name in _caught_names(node)
        )

    @cached_property
    def may_clean_up(self) -> bool:
        """Whether it may make a call because it is cancelled."""
        return any(map(_has_cleanup, self._nodes))

    def position_of(self, start: tuple[int, int], end: tuple[int, int]) -> int:
        """Return the position of the innermost node around the text between two lines and columns."""
        innermost = 0
        for position, node in enumerate(self._nodes):
            if isinstance(node, ast.stmt | ast.expr):
                node_start = (node.lineno, node.col_offset)
                node_end = (node.end_lineno or 0, node.end_col_offset or 0)
                if node_start <= start and end <= node_end:
                    innermost = position
        return innermost

    def statement_at(self, position: int) -> int:
        """Return the checksum of the statement at `position`; for a compound one, that of its first line."""
        return next((statement for span, statement in self._statements if position < span.stop), 0)

    def has_statement(self, statement: int) -> bool:
        """Return whether one of its statements has this checksum."""
        return any(statement == own for _span, own in self._statements)

    def is_in_finally(self, position: int) -> bool:
        """Return whether the code at `position` runs however a block ends."""
        blocks = (node.finalbody for node in self._nodes if isinstance(node, ast.Try | ast.TryStar))
        return self.name == "__aexit__" or any(position in self._span(block) for block in blocks)

    def choices_at(self, position: int) -> dict[ast.AST, int]:
        """Return which arm of each choice leads to `position`. It is negative for the body of a loop or a `try`."""
        return {arm.choice: arm.number for span, arm in self._arms if position in span}

    @cached_property
    def _arms(self) -> list[tuple[range, _Arm]]:
        """All arms in the function, each with its span."""
        arms: list[_Arm] = []
        for node in self._nodes:
            arms += _arms_of(node)
            arms += self._arms_after_exits(node)
        return [(self._span(arm.nodes), arm) for arm in arms]

    def _arms_after_exits(self, node: ast.AST) -> Iterator[_Arm]:
        """Yield what follows each `if …: return` or the like in the blocks of `node`, as the other arm of that `if`."""
        blocks = (value for _, value in ast.iter_fields(node) if isinstance(value, list))
        for block in blocks:
            for index, statement in enumerate(block):
                is_own_if = isinstance(statement, ast.If) and statement in self._spans  # not of a nested function
                if is_own_if and isinstance(statement.body[-1], _EXITS):
                    yield _Arm(block[index + 1 :], statement, 1)

    def _assign_positions(self, node: ast.AST) -> None:
        """Give `node` and its parts their positions and spans. A nested function counts as one node."""
        start = len(self._nodes)
        self._nodes.append(node)
        is_nested_function = start > 0 and isinstance(node, _DEFINITIONS)
        if not is_nested_function:
            for child in ast.iter_child_nodes(node):
                self._assign_positions(child)
        self._spans[node] = range(start, len(self._nodes))

    def _span(self, nodes: Sequence[ast.AST]) -> range:
        """Return the positions from the first of `nodes` to the end of the last."""
        if not nodes:
            return range(0)
        first = self._spans[nodes[0]]
        last = self._spans[nodes[-1]]
        return range(first.start, last.stop)


def parse(text: bytes) -> ast.Module:
    """Return the tree of a module, without the docstrings of its functions. Raises `SyntaxError` or `ValueError`."""
    with warnings.catch_warnings(action="ignore"):  # importing it has shown them
        tree = ast.parse(text)
    for function in _functions_in(tree):
        if ast.get_docstring(function) is not None and len(function.body) > 1:
            del function.body[0]
    return tree


def function_at(tree: ast.Module, line: int) -> ast.FunctionDef | ast.AsyncFunctionDef | None:
    """Return the innermost function whose body has this line."""
    around = [node for node in _functions_in(tree) if node.body[0].lineno <= line <= (node.end_lineno or 0)]
    return max(around, key=lambda node: node.lineno, default=None)


def checksum(text: str) -> int:
    """Return 32 bits that stand for `text`."""
    return zlib.crc32(text.encode(errors="backslashreplace"))


def _functions_in(node: ast.AST) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    """Yield the functions below `node`. This skips the expressions, which are most of a tree and have no `def`."""
    for field in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, field, ()):
            if isinstance(child, _DEFINITIONS):
                yield child
            yield from _functions_in(child)


def _arms_of(node: ast.AST) -> list[_Arm]:
    """Return the arms of `node`, or none if it is no choice."""
    if isinstance(node, ast.If):
        return [_Arm(node.body, node, 0), _Arm(node.orelse, node, 1)]
    if isinstance(node, ast.IfExp):
        return [_Arm([node.body], node, 0), _Arm([node.orelse], node, 1)]
    if isinstance(node, ast.Match):
        return [_Arm(case.body, node, number) for number, case in enumerate(node.cases)]
    if isinstance(node, ast.Try | ast.TryStar):
        handlers = [_Arm(handler.body, node, number) for number, handler in enumerate(node.handlers)]
        return [_Arm(node.body, node, _TRIED), _Arm(node.orelse, node, _TRIED), *handlers]
    if isinstance(node, ast.For | ast.AsyncFor | ast.While):
        return [_Arm(node.body, node, LOOP)]
    if isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
        return [_Arm([node], node, LOOP)]
    return []


def _has_cleanup(node: ast.AST) -> bool:
    """Return whether a statement may make a call when a cancellation passes through it."""
    if isinstance(node, ast.AsyncWith):
        return any(_may_clean_up(ast.unparse(item.context_expr)) for item in node.items)
    if not isinstance(node, ast.Try | ast.TryStar):
        return False
    handlers = (
        handler.body for handler in node.handlers if _caught_names(handler) & {"BaseException", "CancelledError"}
    )
    return any(map(_has_call, (node.finalbody, *handlers)))


def _may_clean_up(manager: str) -> bool:
    """Return whether the context manager with this source text may make a call when its block is left.

    This is a guess by name: any may, except for timeouts, task groups and semaphores.
    """
    return not any(word in manager for word in _WITHOUT_CLEANUP)


def _has_call(block: list[ast.stmt]) -> bool:
    """Return whether `block` has an `await` or a `.submit…`."""
    parts = (part for statement in block for part in ast.walk(statement))
    return any(isinstance(part, ast.Await) or getattr(part, "attr", "").startswith("submit") for part in parts)


def _statement_heads(node: ast.AST) -> list[list[ast.AST]]:
    """Return a simple statement, or the expressions in the first line of a compound one.

    The items of a `with` count as one, as they do in the journals that are stored.
    """
    if isinstance(node, _DEFINITIONS) or not isinstance(node, ast.stmt | ast.match_case):
        return []
    if isinstance(node, ast.With | ast.AsyncWith):
        return [[item.context_expr for item in node.items]]
    if hasattr(node, "body") or isinstance(node, ast.Match):
        return [[child] for child in ast.iter_child_nodes(node) if isinstance(child, ast.expr)]
    return [[node]]


def _may_call(node: ast.AST) -> bool:
    """Return whether `node` may run other code. A name may be that of a generator, or of an object with a property."""
    return isinstance(node, ast.Call | ast.Await) or (isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load))


def _caught_names(handler: ast.ExceptHandler) -> set[str]:
    """Return the names in an `except` clause; of `asyncio.CancelledError`, both parts."""
    if handler.type is None:
        return {"BaseException"}
    return {getattr(node, "id", None) or getattr(node, "attr", "") for node in ast.walk(handler.type)}
