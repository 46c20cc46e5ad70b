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
from typing import TYPE_CHECKING, NamedTuple

from converge._features.durable.syntax import Function, function_at, parse
from converge.core._user_code import _libraries

if TYPE_CHECKING:
    import ast
    from collections.abc import Callable, Iterator
    from types import CodeType, FrameType

_PASSED_THROUGH = ("converge.app.", "converge._features.", "asyncio.", "anyio.", "async_timeout", "contextlib")
_MAX_FILES = 2_000


class Frame(NamedTuple):
    """A place in a function of the project. `statement` is the checksum of the statement there."""

    function: Function
    position: int
    statement: int


Stack = tuple[Frame, ...]
"""The outermost frame comes first."""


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


def project_of(function: Callable[..., object]) -> Project:
    """Read the package of `function`, or else the modules and packages beside its file."""
    function = inspect.unwrap(getattr(function, "__func__", function))
    code, module = getattr(function, "__code__", None), str(getattr(function, "__module__", ""))
    if code is None or module.startswith("converge."):
        return _project((), ())
    file, package = Path(code.co_filename), getattr(function, "__globals__", {}).get("__package__") or ""
    if package and len(file.parents) > package.count("."):
        names = [*islice(_modules_in(str(file.parents[package.count(".")])), _MAX_FILES)]
    elif code.co_filename.startswith(_libraries()):
        names = []
    else:
        names = [*islice(_modules_in(str(file.parent)), _MAX_FILES)]
    files = []
    for name in sorted({*names, code.co_filename}):
        with suppress(OSError):
            files.append((name, (stat := Path(name).stat()).st_mtime_ns, stat.st_size))
    installed = sorted(each.name for each in Path(sysconfig.get_path("purelib")).glob("*.dist-info"))
    return _project(tuple(files), tuple(installed))


_project = lru_cache(4)(Project)  # the workers of a process share one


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
