"""`__all__` of each public module is sorted and is exactly what the module defines for others."""

import ast
import importlib
import re
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import ParamSpec, TypeVar

import pytest

from tests.platforms import require_dask

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[2]

RE_EXPORTS = {
    "converge.coordination.errors": {"ForeignRecord"},  # the store layer raises it too
    "converge.core.store": {"FileNotices", "Notices"},  # what a store tells its writes with
    "converge.extensions.storage.memory": {"MemoryStore"},  # the contract's place for it
    "converge.coordination.task_manager": {"Claim", "Filter", "TaskEvent", "TaskProgress"},  # in its signatures
    "converge.core.message": {"DEFAULT_FRAME_BYTES", "MAX_FRAME_BYTES"},  # the limits of the wire format
    "converge.network.discovery": {"AgentDescriptor"},  # made beside the form in which it is stored
    "converge.runtime.loop": {"Inbox"},  # the contract's place for it
    "converge.runtime.node": {"ApprovalService"},  # of a feature, and imported on first use
    # These are of a feature too, and imported on first use.
    "converge.observability.http": {"Address", "AsgiGuard", "HttpServer", "Response", "Route", "read_tokens"},
    "converge.runtime.executor": {"DEFAULT_TOOL_TIMEOUT_SEC", "Refused"},  # where they were first
}
"""What a module offers besides its own, on purpose. Packages re-export what their modules make."""


def modules() -> dict[str, Path]:
    """Every public module of every distribution, by import path."""
    found = {}
    for source in sorted(ROOT.glob("converge-*/src")):
        for file in sorted(source.rglob("*.py")):
            parts = list(file.relative_to(source).with_suffix("").parts)
            if parts[-1] == "__init__":
                parts.pop()
            if not any(part.startswith("_") for part in parts):
                found[".".join(parts)] = file
    return found


MODULES = modules()


def imported(name: str) -> ModuleType:
    if name == "converge.dask":
        require_dask()
    return importlib.import_module(name)


@cache
def parsed(name: str) -> ast.Module:
    return ast.parse(MODULES[name].read_text("utf-8"))


def assigned(statement: ast.stmt) -> list[str]:
    targets: list[ast.expr] = []
    if isinstance(statement, ast.Assign):
        targets = statement.targets
    elif isinstance(statement, ast.AnnAssign):
        targets = [statement.target]
    elif isinstance(statement, ast.TypeAlias):
        targets = [statement.name]
    return [target.id for target in targets if isinstance(target, ast.Name)]


def declared(name: str) -> list[str] | None:
    """The names in `__all__`, in order; None when there is none."""
    for statement in parsed(name).body:
        if isinstance(statement, ast.Assign) and assigned(statement) == ["__all__"]:
            names: list[str] = ast.literal_eval(statement.value)
            return names
    return None


def defined(name: str) -> set[str]:
    """The public names that the module itself makes; variables of types are for its own annotations."""
    names: set[str] = set()
    for statement in parsed(name).body:
        if isinstance(statement, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            names.add(statement.name)
        names.update(assigned(statement))
    if not names:  # importing a deprecated module would warn
        return names
    module = imported(name)
    return {
        made
        for made in names
        if not made.startswith("_") and not isinstance(getattr(module, made, None), TypeVar | ParamSpec)
    }


def from_private_modules(name: str) -> set[str]:
    """The names that a public module imports from underscored ones, which it may offer as its own."""
    return {
        alias.asname or alias.name
        for statement in parsed(name).body
        if isinstance(statement, ast.ImportFrom) and "._" in f".{statement.module}"
        for alias in statement.names
    }


def rank(name: str) -> tuple[int, list[tuple[bool, int, str]]]:
    """The order of ruff's rule RUF022: CONSTANTS, Classes, others; numbers inside names by their value."""
    kind = 0 if name.isupper() else 1 if name[:1].isupper() else 2
    pieces = re.findall(r"\d+|\D+", name)
    return kind, [(not piece.isdigit(), int(piece) if piece.isdigit() else 0, piece) for piece in pieces]


def test_the_modules_of_all_three_distributions_are_looked_at() -> None:
    assert {"converge.core.task", "converge.cli.main", "converge.extensions.storage.sqlite"} <= set(MODULES)
    assert len(MODULES) > 80


@pytest.mark.parametrize("name", MODULES)
def test_all_is_there_sorted_and_resolves(name: str) -> None:
    offered = declared(name)
    if offered is None:
        assert defined(name) == set(), f"{name} has no __all__"
        return
    assert len(set(offered)) == len(offered)
    assert offered == sorted(offered, key=rank)
    module = imported(name)
    assert [made for made in offered if not hasattr(module, made)] == []


@pytest.mark.parametrize("name", [name for name in MODULES if declared(name) is not None])
def test_all_is_exactly_what_is_visible(name: str) -> None:
    offered, made = set(declared(name) or ()), defined(name)
    assert made - offered == set(), "neither in __all__ nor underscored"
    if MODULES[name].name != "__init__.py":
        private = from_private_modules(name)
        assert offered - made - private == RE_EXPORTS.get(name, set()) - private, "in __all__ but made elsewhere"


def test_every_exception_names_a_module_that_is_there() -> None:
    assert {*RE_EXPORTS} <= set(MODULES)


@pytest.mark.parametrize(
    ("names", "in_order"),
    [
        (["MAX", "Key", "check"], True),
        (["Key", "MAX"], False),
        (["check", "Key"], False),
        (["a2", "a10"], True),
        (["a10", "a2"], False),
        (["Store", "StoreError", "versioned"], True),
    ],
)
def test_the_order_is_the_linters(names: list[str], in_order: bool) -> None:
    assert (names == sorted(names, key=rank)) is in_order
