"""How restoring a value tells of a change: the error, the warnings, and the defaults that a workflow has to keep."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, TypeAlias

from converge.core._values.hints import field_fits

if TYPE_CHECKING:
    from converge.core._values.fields import Field

KeepDefault: TypeAlias = Callable[[bytes, str, object], object]
"""Takes an object as it is stored, the name of a new field and its value. Returns the value that it got at first."""

WITHOUT_EXACT_FORM = "Its validators ran again, as it has no exact form: it is large, has other attributes, or is old"
"""Follows the refusal of a value that was valid."""

_MAX_NAMES = 5
_log = logging.getLogger("converge.values")


class Unfit(TypeError):
    """A value that was valid when it was stored cannot be restored with today's version of its own class."""


def keep_new_defaults(
    new_fields: Collection[Field], values: Mapping[str, object], stored: Callable[[], bytes], keep: KeepDefault | None
) -> dict[str, object]:
    """Return the first values of the `new_fields` of one object, if a factory among those may return other ones now.

    `values` are the present values by name, and `stored` returns the object as it is stored.
    """
    # An excluded field may hold a secret.
    fields = [field for field in new_fields if not field.is_excluded and field.name in values]
    if keep is None or not any(field.has_varying_default for field in fields):
        return {}
    packed = stored()
    kept = {}
    for field in fields:
        # A validator may have computed another new field from the one with the factory.
        if not field.is_default(values[field.name]):
            first = keep(packed, field.name, values[field.name])
            if field_fits(first, field):  # a later deploy may have retyped the field
                kept[field.name] = first
    return kept


def warn_of_migration(kind: type, names: Iterable[str]) -> None:
    """Log that validators have changed the stored values of these fields."""
    for name in sorted(names):
        _warn_once(f"a validator has migrated the stored value of {kind.__qualname__}.{name}")


def warn_of_repeats(kind: type, names: Iterable[str]) -> None:
    """Log that a new validator was not applied to these fields."""
    for name in sorted(names):
        _warn_once(
            f"{kind.__qualname__}.{name} keeps its stored value, which a validator would change in each validation; "
            "to migrate that value, add a field and convert only values that lack it"
        )


def warn_of_dropped_fields(class_name: str, names: Collection[str]) -> None:
    """Log that a class does not take these stored fields."""
    if names:
        shown = ", ".join(f"{name!r:.60}" for name in sorted(names)[:_MAX_NAMES])
        _warn_once(f"{class_name} has no field {shown}, so that value is dropped; if it was renamed, give it an alias")


def warn_of_unread_fields(kind: type, names: Iterable[str]) -> None:
    """Log that validation has not read these fields, since it looks for them under other keys."""
    for name in sorted(names):
        _warn_once(f"{kind.__qualname__}.{name} is stored under a key that its alias lacks, so it gets its default")


def warn_of_skipped_validators(kind: type, names: Iterable[str]) -> None:
    """Log that new fields have their defaults, although a validator might have filled them or migrated others."""
    for name in sorted(names):
        _warn_once(
            f"{kind.__qualname__}.{name} is new, and gets its default in a stored value that the class refuses by now. "
            "That matters only if a validator should have filled this field, or migrated another"
        )


def warn_of_other_class(sent_name: str, kind: type) -> None:
    """Log that a value arrives as a class of another name."""
    _warn_once(f"a stored {sent_name} arrives as {kind.__qualname__}")


@lru_cache(1_024)
def _warn_once(text: str) -> None:
    """Log `text`, unless this process has done so: a deploy may meet thousands of values of one class."""
    _log.warning("%s", text)
