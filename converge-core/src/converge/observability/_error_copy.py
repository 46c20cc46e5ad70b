"""Copies of exceptions, for the `exc_info` of a log record, from which an error tracker reads the type and the stack.

The exception itself will not do. It may have been raised in another process, its text may quote a hidden input, and
a tracker sends the local variables of its frames, which hold the inputs. So a copy is plain data, and the exception
that is rebuilt from it has frames without variables.

If the class of the exception cannot be rebuilt, the copy has a stand-in class of the same name.
"""

import sys
from contextlib import suppress
from traceback import walk_tb
from types import FunctionType, TracebackType
from typing import TypedDict
lazy from collections.abc import Callable, Iterator

from converge.core.errors import ToolFailed

_MAX_ERRORS = 20  # in one copy, with the causes and the members of groups
_MAX_FRAMES = 100
_MAX_TEXT = 10_000


class FrameCopy(TypedDict):
    """One line of a traceback."""

    module: str
    file: str
    function: str
    line: int


class ErrorCopy(TypedDict):
    """An exception as plain data. `module` and `name` are those of its class, and the outermost frame comes first."""

    module: str
    name: str
    text: str
    frames: list[FrameCopy]
    members: list[ErrorCopy]
    before: ErrorCopy | None
    """Its `__cause__` if `is_caused`, or else its `__context__`."""
    is_caused: bool


def stand_for(error: BaseException, original: ErrorCopy) -> None:
    """Have `copy_error` return `original` for `error`, which only reports what a step or a process has raised."""
    vars(error)["_stands_for"] = original


def copy_error(error: BaseException) -> ErrorCopy:
    """Return `error` as plain data, with its causes."""
    return _copy(error, [])


def rebuild_error(copy: ErrorCopy, redact: Callable[[str], str] = str) -> BaseException:
    """Return an exception like the one that was copied. Each of its texts passes through `redact`."""
    text = redact(copy["text"])
    members = [rebuild_error(member, redact) for member in copy["members"]]
    error = BaseExceptionGroup(text, members) if members else _new_error(copy["module"], copy["name"], text)
    vars(error)["_is_rebuilt"] = True

    traceback = None
    for frame in reversed(copy["frames"]):
        traceback = _new_traceback(frame, traceback)
    if copy["before"] is not None:
        link = "__cause__" if copy["is_caused"] else "__context__"
        # The class may be a frozen data class.
        BaseException.__setattr__(error, link, rebuild_error(copy["before"], redact))
    return BaseException.with_traceback(error, traceback)


def is_rebuilt(error: object) -> bool:
    """Return whether `error` comes from `rebuild_error`."""
    return isinstance(error, BaseException) and "_is_rebuilt" in vars(error)


def _copy(error: BaseException, seen: list[BaseException]) -> ErrorCopy:
    original: ErrorCopy | None = vars(error).get("_stands_for")
    if original is not None:
        return original
    seen.append(error)

    def is_wanted(other: BaseException) -> bool:
        is_seen = any(other is earlier for earlier in seen)
        return len(seen) < _MAX_ERRORS and not is_seen

    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    before = error.__cause__ if error.__suppress_context__ else error.__context__
    if isinstance(error, ToolFailed):
        before = None  # its text is redacted, but the errors behind it are not
    copied_before = _copy(before, seen) if before is not None and is_wanted(before) else None
    copied_members = [_copy(member, seen) for member in members if is_wanted(member)]
    kind = type(error)
    return ErrorCopy(
        module=kind.__module__,
        name=kind.__qualname__,
        text=_text_of(error),
        frames=_frames_of(error),
        members=copied_members,
        before=copied_before,
        is_caused=error.__cause__ is not None,
    )


def _text_of(error: BaseException) -> str:
    try:
        text = error.message if isinstance(error, BaseExceptionGroup) else str(error)
    except Exception:  # noqa: BLE001  # the user's `__str__`
        return ""
    return _as_utf8(text[:_MAX_TEXT])


def _as_utf8(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def _frames_of(error: BaseException) -> list[FrameCopy]:
    """Return the frames outside Converge if there are any, so that a new release of it does not change the group."""
    frames = []
    for frame, line in walk_tb(error.__traceback__):
        code = frame.f_code
        module = str(frame.f_globals.get("__name__"))
        frames.append(FrameCopy(module=module, file=_as_utf8(code.co_filename), function=code.co_name, line=line or 0))
    outside = [frame for frame in frames if not frame["module"].startswith("converge.")]
    return (outside or frames)[-_MAX_FRAMES:]


class _Verbatim(str):
    """A text that is its own `repr`. A `KeyError` shows the `repr` of its argument, and would add more quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def _new_error(module: str, name: str, text: str) -> BaseException:
    """Return an instance of this class that shows `text`, or else one of a new class with the same name."""
    # The class may not be imported here, or need attributes that only its `__init__` sets.
    with suppress(Exception):
        kind = vars(sys.modules[module])[name]
        error = kind.__new__(kind)
        BaseException.__init__(error, _Verbatim(text))
        if isinstance(error, BaseException) and str(error) == text:
            return error
    names = {"__module__": module, "__qualname__": name}
    namesake: type[Exception] = type(name.rpartition(".")[2], (Exception,), names)
    return namesake(text)


def _new_traceback(frame: FrameCopy, inner: TracebackType | None) -> TracebackType:
    """Return an entry of a traceback. Python makes frames only for code, so it is that of a renamed generator."""
    code = _without_variables.__code__.replace(
        co_filename=frame["file"],
        co_name=frame["function"],
        co_qualname=frame["function"],
        co_firstlineno=frame["line"],
    )
    generator = FunctionType(code, {"__name__": frame["module"]})()
    first_instruction = 0  # it is on the first line, and has no columns to underline
    return TracebackType(inner, generator.gi_frame, first_instruction, frame["line"])


def _without_variables() -> Iterator[None]:
    yield
