"""Pauses, changed limits and shares: what an operator tells all workers through the store."""

import logging
import math
from contextlib import suppress
from typing import Any, Final
lazy from collections.abc import Sequence

from attrs import asdict, field, frozen

from converge.core._lineage import digest
from converge.core._store.lanes import LANE
from converge.core._store.task_layout import CONTROL, CONTROLS
from converge.core._store.updates import UNREADABLE, known_fields
from converge.core.plain import parse_json
from converge.core.store import versioned
lazy from converge.core.plain import Plain
lazy from converge.core.store import Store

__all__ = ["Control", "read_controls"]

_KEPT_SEC: Final = 86_400.0  # after its end, so that the age of a backlog counts from there
_log = logging.getLogger(__name__)


def _to_field_and_value(value: Sequence[str] | None) -> tuple[str, str] | None:
    match value:
        case None:
            return None
        case [str(name), str(text)] if name:
            return name, text
    raise ValueError(f'where must be a field and its value, such as ("tenant", "acme"), not {value!r}')


@frozen(kw_only=True)
class Control:
    """A pause, a limit or a share. Workers apply it within 2 s to what they start; running tasks finish.

    It applies to the tasks of the function `name` with `where = (field, value)`, on `host`, in `build`; None is any.
    Without `running`, `per_second` and `share` it is a pause. A limit needs a `name`, and replaces the code's limit
    of the same kind and `per`. A `share` from 0 to 1 needs a `build`. `at` and `until` are Unix times.

    Raises `ValueError` for fields that do not go together.
    """

    name: str | None = None
    where: tuple[str, str] | None = field(default=None, converter=_to_field_and_value)
    host: str | None = None
    build: str | None = None
    running: int | None = None
    per_second: float | None = None
    per: str | None = None
    share: float | None = None
    by: str = ""
    reason: str | None = None
    at: float = 0.0
    until: float | None = None

    def __attrs_post_init__(self) -> None:
        for name in ("name", "host", "build", "per"):
            if not isinstance(text := getattr(self, name), str | None) or text == "":
                raise ValueError(f"{name} must be a non-empty text, not {text!r}")
        if self.running is not None and (type(self.running) is not int or self.running < 1):
            raise ValueError(f"running must be an int of at least 1, not {self.running!r}; a pause stops all tasks")
        if self.per_second is not None and not 0 < self.per_second < math.inf:
            raise ValueError(f"per_second must be a finite number above 0, not {self.per_second!r}")
        if self.share is not None and not 0 < self.share <= 1:
            raise ValueError(f"a share must be above 0% and at most 100%, not {self.share:.0%}")
        if not {type(self.at), type(self.until or 0)} <= {int, float}:
            raise ValueError("at and until must be Unix times")
        if (problem := self._why_invalid()) is not None:
            raise ValueError(problem)

    def _why_invalid(self) -> str | None:
        has_place = self.host is not None or self.build is not None
        if self.kind == "share":
            is_alone = (self.where, self.host, self.running, self.per_second, self.per) == (None,) * 5
            return None if self.build and is_alone else "a share needs a build, and takes nothing else but a function"
        if self.kind == "limit":
            if self.name is None or has_place:
                return "a limit needs a function, and applies to all hosts and builds"
            return "a limit is either for one value (where) or for each (per)" if self.where and self.per else None
        if self.per is not None:
            return "per needs running or per_second"
        if self.where is not None and has_place:
            return "the pause of an input value applies to all hosts and builds; leave those out"
        return None if self.name or self.where or has_place else "name a function, an input value, a host or a build"

    @property
    def kind(self) -> str:
        """Either "pause", "limit" or "share"."""
        if self.share is not None:
            return "share"
        return "pause" if self.running is None and self.per_second is None else "limit"

    def is_active(self, now: float) -> bool:
        """Return whether it applies at this Unix time."""
        return self.until is None or now < self.until

    def save(self, store: Store) -> None:
        """Store it in place of the control of the same kind for the same tasks. To end one, save it with `until`."""
        records = versioned(store)
        rate: Plain = [self.running is not None, self.per_second is not None]
        key = CONTROL + digest(
            self.kind, self.name, self.where and [*self.where], self.host, self.build, self.per, rate
        )
        records.put(key, asdict(self) | {"kind": self.kind, LANE: [CONTROLS, 0]})
        ended = {
            key: version
            for key, (control, version) in _read_with_versions(store).items()
            if not control.is_active(self.at - _KEPT_SEC)
        }
        if ended:
            records.delete_unchanged(ended)


def read_controls(store: Store) -> list[Control]:
    """Return the controls of `store`, oldest first, with those that have ended within about a day."""
    return [control for control, _ in sorted(_read_with_versions(store).values(), key=lambda each: each[1])]


def _read_with_versions(store: Store) -> dict[str, tuple[Control, int]]:
    found = {}
    changes: list[Any] = versioned(store).changes(0, CONTROL)[1]
    for key, value, version in changes:
        try:
            found[key] = _parse_control(value), version
        except UNREADABLE as error:
            _log.warning("ignoring the record %r, which is not a control: %s", key, error)
    return found


def _parse_control(stored: dict[str, Any]) -> Control:
    """Return a stored control. Raises one of `UNREADABLE`, also for a kind that a later release has added.

    Such a kind sets none of our limits, so it would pass for a pause. The field `kind` may be missing.
    """
    known = known_fields(Control, stored)
    control = Control(**known)
    if "kind" in stored:
        is_of_later_kind = stored["kind"] != control.kind
    else:
        has_later_fields = bool(stored.keys() - known.keys() - {LANE})
        is_of_later_kind = has_later_fields and control.kind == "pause"
    if is_of_later_kind:
        raise ValueError("only a later release knows its kind; upgrade Converge here")
    return control


def _possible_values(text: str) -> list[Plain]:
    """Return the values that a person may mean by `text`: 42 is a number or a text."""
    values: list[Plain] = [text]
    with suppress(ValueError, OverflowError):
        values.append(value := parse_json(text))
        if isinstance(value, int | float) and not isinstance(value, bool) and value == int(value):
            values.append(float(value) if isinstance(value, int) else int(value))
    return [each for each in values if type(each) is not int or abs(each) < 2**63]
