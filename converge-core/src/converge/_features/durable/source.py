"""Where in the user's code a call is made, and which version of the project that code belongs to."""

from __future__ import annotations

import asyncio
import hashlib
import inspect
import os
import sys
import sysconfig
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, NamedTuple

from converge._features.durable.syntax import LOOP, Function, checksum, function_at, parse
from converge.coordination._tasks.terms import host_and_build
from converge.core._user_code import _libraries

if TYPE_CHECKING:
    import ast
    from collections.abc import Callable, Iterator
    from types import CodeType, FrameType

_PASSED_THROUGH = ("converge.app.", "converge._features.", "asyncio.", "anyio.", "async_timeout", "contextlib")
_MAX_FILES = 2_000
_MAX_DEPTH = 16


class Frame(NamedTuple):
    """A place in a function of the project. `statement` is the checksum of the statement there."""

    function: Function
    position: int
    statement: int


Stack = tuple[Frame, ...]
"""The outermost frame comes first."""


class Site(NamedTuple):
    """Where the project makes a call."""

    id: str
    project: str
    stack: Stack
    is_chosen: bool
    """Whether a condition leads to it."""
    is_chosen_again: bool
    """Whether such a condition is inside a loop."""
    is_in_finally: bool
    is_repeated: bool
    """Whether it is in a loop or a comprehension."""

    @property
    def has_cleanup(self) -> bool:
        """Whether a block around it may make calls after a cancel."""
        return any(each.function.has_cleanup_at(each.position) for each in self.stack)


@lru_cache(4_096)
def site_of(project: str, stack: Stack) -> Site:
    """Return the site with this stack."""
    arms = [arm for each in stack for arm in each.function.choices_at(each.position).values()]  # the outermost first
    is_chosen = any(arm >= 0 for arm in arms)
    is_in_finally = any(each.function.is_in_finally(each.position) for each in stack)
    is_repeated = LOOP in arms
    is_chosen_again = is_repeated and any(arm >= 0 for arm in arms[arms.index(LOOP) :])
    stack = stack if len(stack) <= _MAX_DEPTH else (*stack[: _MAX_DEPTH - 1], stack[-1])
    return Site(
        f"{checksum(repr([project, *map(stored_frame, stack)])):x}",
        project,
        stack,
        is_chosen,
        is_chosen_again,
        is_in_finally,
        is_repeated,
    )


def stored_frame(frame: Frame) -> list[int]:
    """Return a frame as the journal has it."""
    return [frame.function.version, frame.statement, frame.position]


class Project:
    """The source of a project as it was when a worker started: a deploy may replace the files while that runs.

    `version` changes with any of its files, and with the installed distributions.
    """

    def __init__(self, files: tuple[tuple[str, int, int], ...] = (), installed: tuple[str, ...] = ()) -> None:
        self._texts = {name: _text_of(name) for name, _, _ in files}
        self.version = hashlib.sha256(b"\0".join([*self._texts.values(), repr(installed).encode()])).hexdigest()[:10]
        self._libraries = _libraries()
        self._trees: dict[str, ast.Module | None] = {}
        self._functions: dict[ast.AST, Function] = {}
        self._frames: dict[tuple[int, int], tuple[CodeType, Frame | None]] = {}  # the code keeps its id in use

    def stack(self) -> tuple[Stack, bool]:
        """Return the project's frames in the present asyncio task, and whether the project, not a library, calls."""
        task = asyncio.current_task()
        outermost = getattr(task and task.get_coro(), "cr_frame", None)
        frames: list[Frame] = []
        is_own: bool | None = None
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and task is not None:
            if (found := self._frame(frame)) is not None:
                is_own = is_own is not False
                if not frames or frames[-1][::2] != found[::2]:  # a lambda has a frame inside its own statement
                    frames.append(found)
            elif is_own is None and not str(frame.f_globals.get("__name__")).startswith(_PASSED_THROUGH):
                is_own = False
            frame = None if frame is outermost else frame.f_back
        return tuple(reversed(frames)), bool(is_own)

    def owns(self, file: str) -> bool:
        """Return whether this file is the user's own, though it may be installed."""
        return file in self._texts or not file.startswith(self._libraries)

    def _frame(self, frame: FrameType) -> Frame | None:
        code = frame.f_code
        if (known := self._frames.get(key := (id(code), frame.f_lasti))) is None:
            known = self._frames[key] = code, self._locate(code, frame.f_lasti)
        return known[1]

    def _locate(self, code: CodeType, offset: int) -> Frame | None:
        tree = self._tree(code.co_filename) if self.owns(code.co_filename) else None
        line, last_line, column, last_column = next(islice(code.co_positions(), max(offset, 0) // 2, None))
        if tree is None or line is None or (node := function_at(tree, line)) is None:
            return None
        if node not in self._functions:
            self._functions[node] = Function(node)
        function = self._functions[node]
        start = line, 1_000 if column is None else column
        position = function.position_of(start, (line, 0) if last_column is None else (last_line or line, last_column))
        return Frame(function, position, function.statement_at(position))

    def _tree(self, file: str) -> ast.Module | None:
        if file not in self._trees:
            self._trees[file] = None
            with suppress(SyntaxError, ValueError):
                self._trees[file] = parse(self._texts.get(file) or _text_of(file))
        return self._trees[file]


def project_of(function: Callable[..., object], *, with_imports: bool = False) -> Project:
    """Read the package of `function`, or else the modules and packages beside its file.

    A workflow that does not fit the code which has run it fails, and so is compensated. To miss no deploy, its project
    is `with_imports`: it has all imported modules that are not installed, and the name of the build.
    """
    function = inspect.unwrap(getattr(function, "__func__", function))
    code = getattr(function, "__code__", None)
    module = str(getattr(function, "__module__", ""))
    if code is None or module.startswith("converge."):
        return _project((), ())
    file = Path(code.co_filename)
    package = getattr(function, "__globals__", {}).get("__package__") or ""
    if package and len(file.parents) > package.count("."):
        names = [*islice(_modules_in(str(file.parents[package.count(".")])), _MAX_FILES)]
    elif code.co_filename.startswith(_libraries()):
        names = []
    else:
        names = [*islice(_modules_in(str(file.parent)), _MAX_FILES)]
    files = []
    imported = {*_own_imports(), code.co_filename} if with_imports else set()
    for name in sorted({*names, *imported, code.co_filename}):
        with suppress(OSError):
            files.append((name, (stat := Path(name).stat()).st_mtime_ns, stat.st_size))
    installed = sorted(each.name for each in Path(sysconfig.get_path("purelib")).glob("*.dist-info"))
    if with_imports:  # the names count too, as an old and a new program may stand side by side
        installed += [*sorted(Path(name).name for name in imported), host_and_build()[1] or ""]
    return _project(tuple(files), tuple(installed))


_project = lru_cache(4)(Project)  # the workers of a process share one


def _own_imports() -> list[str]:
    others = (module for name, module in sys.modules.copy().items() if not name.startswith(("converge.", "__")))
    files = (vars(module).get("__file__") for module in others if type(module) is ModuleType)
    return [file for file in files if isinstance(file, str) and not file.startswith(_libraries())]


def _modules_in(folder: str) -> Iterator[str]:
    with suppress(OSError):
        for entry in sorted(os.scandir(folder), key=lambda each: each.name):
            if entry.name.endswith(".py"):
                yield entry.path
            elif entry.is_dir(follow_symlinks=False) and Path(entry.path, "__init__.py").exists():
                yield from _modules_in(entry.path)


def _text_of(file: str) -> bytes:
    try:
        return Path(file).read_bytes()
    except OSError:  # as for code that was typed at a prompt
        return b""
