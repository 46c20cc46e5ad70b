"""What a step changes in the context of a run. A replay skips the step, so it must make those changes itself."""

from __future__ import annotations

import dataclasses
import os
import sys
import sysconfig
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, get_type_hints

from pydantic import TypeAdapter
from pydantic_core import to_json

from converge.app import GiveUp

if TYPE_CHECKING:
    from collections.abc import Iterator

__all__ = ["Changes"]

_LIBRARIES = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})
_PROCESS = os.urandom(8).hex()


class Changes:
    """The changes of the step `name` to `context`. One that `is_shared` among tasks outlasts an attempt."""

    def __init__(self, context: object, name: str, *, is_shared: bool) -> None:
        self._root = {"context": context}
        self._name = name
        self._owner = f"{_PROCESS}:{os.getpid()}:{id(context)}" if is_shared else None
        self._before: dict[tuple[str, ...], tuple[object, object]] | None = None  # the value keeps its id in use

    def begin(self) -> None:
        """Note the state before the step."""
        self._before = {path: (_state(path, value), value) for path, _, value in _walk(self._root)}

    def end(self) -> dict[str, Any]:
        """Return the changes as plain data: paths with their new JSON, or None if that would not bring them back."""
        assert self._before is not None  # see `begin`
        left, changed = {**self._before}, list[list[Any]]()
        for path, owner, value in _walk(self._root):
            state, _ = left.pop(path, (None, None))
            if state != _state(path, value) and not any([*path[: len(at)]] == at for at, _ in changed):
                changed.append([[*path], _encoded(owner, path[-1], value)])
        removed = [[*path] for path in left if not any([*path[: len(at)]] == at for at, _ in changed)]
        return {"owner": self._owner, "changed": changed, "removed": removed}

    def restore(self, stored: dict[str, Any]) -> None:
        """Make the changes, unless the context has them. Raises `GiveUp` for one that could not be stored."""
        if self._before is not None or (self._owner is not None and self._owner == stored["owner"]):
            return
        for path, text in [*stored["changed"], *((path, "") for path in reversed(stored["removed"]))]:
            try:
                owner: Any = self._root
                for name in path[:-1]:
                    owner = _parts(owner)[name]
                self._put(owner, path[-1], text)
            except (AttributeError, KeyError, TypeError, ValueError, RuntimeError):
                raise GiveUp(
                    f"the task cannot resume, as {self._name} has changed {'.'.join(path)} in a way that cannot be "
                    "restored; give that field a type hint that pydantic can read from JSON, such as a dataclass"
                ) from None

    def _put(self, owner: Any, name: str, text: str | None) -> None:  # noqa: ANN401  # any object
        if text is None:
            raise ValueError(name)
        if not text:
            (owner.__delitem__ if isinstance(owner, dict) else owner.__delattr__)(name)
            return
        old, new = _parts(owner).get(name), _decoded(owner, name, text)
        if isinstance(old, list) and isinstance(new, list):  # in place: others hold it, and the owner may be frozen
            old[:] = new
        elif isinstance(old, dict | set) and type(old) is type(new):
            old.clear()
            old.update(new)
        elif owner is self._root:
            raise ValueError(name)
        else:
            (owner.__setitem__ if isinstance(owner, dict) else owner.__setattr__)(name, new)


def _parts(value: Any) -> dict[str, Any]:  # noqa: ANN401  # any object
    """Return the fields of a record. Objects of libraries, such as connections, have none: their state is their own."""
    if isinstance(value, dict):
        return value if all(type(key) is str for key in value) else {}
    if dataclasses.is_dataclass(value):
        return {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    file = getattr(sys.modules.get(type(value).__module__), "__file__", None)
    if type(value).__module__ not in ("__main__", "types") and (file is None or file.startswith(_LIBRARIES)):
        return vars(value) if hasattr(value, "model_fields_set") else {}
    slots = [name for kind in type(value).__mro__ for name in getattr(kind, "__slots__", ()) if name[:1] != "_"]
    return {name: getattr(value, name, None) for name in slots} | getattr(value, "__dict__", {})


def _walk(
    owner: object, path: tuple[str, ...] = (), above: tuple[int, ...] = ()
) -> Iterator[tuple[Any, object, object]]:
    """Yield the path, the owner and the value of each field, before those inside it."""
    for name, value in [*_parts(owner).items()]:
        yield (*path, name), owner, value
        if id(value) not in above and not callable(value) and (not path or not isinstance(value, dict)):
            yield from _walk(value, (*path, name), (*above, id(value)))


def _state(path: tuple[str, ...], value: object) -> object:
    """Return what differs once `value` is changed or replaced, apart from the fields that `_walk` yields."""
    is_walked = len(path) == 1 and _parts(value) is value
    if isinstance(value, dict | list | set | tuple | deque) and not is_walked:
        with suppress(ValueError):
            return to_json(value, fallback=lambda each: _parts(each) or id(each), bytes_mode="hex")
    return repr(value) if isinstance(value, str | int | float) else id(value)


def _encoded(owner: object, name: str, value: object) -> str | None:
    with suppress(ValueError, TypeError, RuntimeError):  # pydantic does not know the type
        if _decoded(owner, name, text := to_json(value).decode()) == value:
            return text
    return None


def _decoded(owner: object, name: str, text: str) -> object:
    kind: Any = Any
    with suppress(NameError):
        kind = get_type_hints(type(owner)).get(name, Any)
    return TypeAdapter(kind).validate_json(text)
