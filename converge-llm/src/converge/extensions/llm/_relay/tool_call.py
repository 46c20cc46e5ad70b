"""One call of a marked tool: what identifies it, and what the next attempt needs in its place."""

from __future__ import annotations

import inspect
import json
import logging
import sys
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final, TypedDict
from uuid import UUID

from converge.app import Memo, attempt_state

if TYPE_CHECKING:
    from collections.abc import Callable

_STATE_ATTRIBUTES: Final = ("state", "session_state")  # of a context of Google ADK, and of Agno
_log = logging.getLogger(__name__)


class StoredCall(TypedDict):
    """The result of a call, and what it has changed in the state that a framework's tools share."""

    result: object
    changed: dict[str, object]
    removed: list[str]


class MarkedCall:
    """A call that has not begun. Create it in the context of its task. `store` and `memo.get` block."""

    def __init__(self, tool: Callable[..., object], key: str, args: tuple[object, ...], kwargs: dict[str, Any]) -> None:
        arguments = inspect.signature(tool).bind(*args, **kwargs).arguments
        arguments.pop("self", None)
        self.name = tool.__name__
        self.memo = Memo("once", [self.name, key, _as_text(arguments)])
        states = (getattr(argument, name, None) for argument in arguments.values() for name in _STATE_ATTRIBUTES)
        self._state: Any = next((state for state in states if hasattr(state, "__setitem__")), {})
        self._before = {name: _as_text(value) for name, value in self._state_items().items()}

    def store(self, result: object) -> None:
        """Keep the outcome of the call, which has returned `result`."""
        after = self._state_items()
        changed = {name: value for name, value in after.items() if _as_text(value) != self._before.get(name)}
        stored = StoredCall(result=result, changed=changed, removed=[*self._before.keys() - after.keys()])
        try:
            keep(self.memo, stored)
        except TypeError as error:  # most frameworks give their model the text of a result anyway
            _log.warning("the next attempt gets the result of %s as text, and no change of state: %s", self.name, error)
            keep(self.memo, StoredCall(result=str(result).encode(errors="replace").decode(), changed={}, removed=[]))

    def replay(self, stored: StoredCall) -> object:
        """Change the state as the call did, and return its result."""
        for name, value in stored["changed"].items():
            self._state[name] = value
        for name in self._before.keys() & stored["removed"]:
            del self._state[name]
        return stored["result"]

    def _state_items(self) -> dict[str, object]:
        state = self._state.to_dict() if hasattr(self._state, "to_dict") else self._state
        return {**state} if isinstance(state, dict) else {}


def keep(memo: Memo, value: object) -> None:
    """Store `value`, or else log why not: what is done or paid for is used in any case. Only `TypeError` is raised."""
    try:
        memo.put(value)
    except TypeError:
        raise
    except Exception:  # noqa: BLE001  # a store may raise anything
        if attempt_state() != "lost":  # the process of a cancelled task cannot reach the store
            _log.exception("a reply or a result could not be stored, so the next attempt repeats its call")


def _as_text(value: object) -> str:
    try:
        return json.dumps(value, sort_keys=True, default=_described)
    except (TypeError, ValueError):  # keys that JSON does not have, or a cycle
        return ascii(value)


def _described(argument: Any) -> object:  # noqa: ANN401  # what JSON does not have
    """Return what the model has chosen. An object that a framework adds, such as its context, differs in each run."""
    kind = type(argument)
    if isinstance(argument, date | time | timedelta | Enum | Number | PurePath | UUID | bytes):
        return str(argument)
    if isinstance(argument, set | frozenset):
        return sorted(map(str, argument))
    is_of_library = "-packages" in (getattr(sys.modules.get(kind.__module__), "__file__", None) or "")
    if hasattr(kind, "model_fields") or (is_dataclass(kind) and not is_of_library):
        names = getattr(kind, "model_fields" if hasattr(kind, "model_fields") else "__dataclass_fields__")
        return {name: getattr(argument, name) for name in names}
    return kind.__name__
