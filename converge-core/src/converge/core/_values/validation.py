"""What today's classes make of the plain form of a value, or of one of its parts."""

from __future__ import annotations

from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

from converge.core._plain_form import decode, encode, for_msgspec
from converge.core._values.fields import (
    FIELDS_SET,
    MISSING,
    Field,
    fields_of,
    is_model,
    is_object_class,
    is_stored_as_list,
)
from converge.core._values.refusals import refusal_text
from converge.core._values.rows import is_row
from converge.core.plain import copied

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from converge.core._values.hints import Hint
    from converge.core.plain import Plain


class Validated(NamedTuple):
    """The result of validating `once`, and a function that validates that result again. Each may be `MISSING`."""

    once: Any
    twice: Callable[[], Any]

    @classmethod
    def of_value(cls, once: object, decoded_hint: Hint) -> Validated:
        """Return the pair for a whole value. `decoded_hint` is from `for_msgspec`."""

        def validate_again() -> object:
            with suppress(Exception):  # a validator may refuse in any way
                return decode(encode(once), decoded_hint)
            return MISSING

        return cls(once, cache(validate_again))

    @classmethod
    def of_object(cls, once: Any) -> Validated:  # noqa: ANN401  # an instance of a data class
        """Return the pair for an object that was validated by itself, without the objects that hold it."""
        return cls(once, cache(partial(validate_again_alone, once)))

    def part(self, pick: Callable[[Any], object]) -> Validated:
        """Return the pair for the part that `pick` takes from a value."""
        return Validated(pick(self.once), lambda: pick(self.twice()))


NOT_VALIDATED = Validated(MISSING, lambda: MISSING)


def validate_alone(kind: type, values: Mapping[str, object]) -> Any:  # noqa: ANN401  # an instance
    """Return what a class makes of the plain forms of these `values`, given by name; `MISSING` if it refuses."""
    with suppress(Exception):  # a validator may refuse in any way
        return _validate(kind, _plain_form(kind, values))
    return MISSING


def why_refused(kind: type, values: Mapping[str, object]) -> str:
    """Return why `validate_alone` has returned `MISSING`."""
    data = _plain_form(kind, values)
    try:
        _validate(kind, copied(data))
    except Exception as error:  # noqa: BLE001  # as above
        return refusal_text(error, data, kind)
    return "a validator has refused it once"


def _validate(kind: Any, data: Plain) -> object:  # noqa: ANN401  # a class
    if is_row(kind):  # no other way of making a row validates it
        return kind.model_validate(data)
    return decode(data, for_msgspec(kind))


def _plain_form(kind: type, values: Mapping[str, object]) -> Plain:
    fields = fields_of(kind)
    data: dict[str, Plain] = {}
    for name, value in values.items():
        key = fields[name].keys[0] if name in fields else name
        with suppress(TypeError):  # it is no data, such as a lock
            data[key] = encode(value)
    if is_stored_as_list(kind):
        return [_item_for(field, data) for field in fields.values()]
    return data.get("root") if getattr(kind, "__pydantic_root_model__", False) else data


def _item_for(field: Field, data: Mapping[str, Plain]) -> Plain:
    if field.keys[0] in data:
        return data[field.keys[0]]
    return encode(field.make_default()) if field.has_default else None


def validate_again_alone(once: object) -> object:
    """Return what the class of an object makes of that object's own fields."""
    kind: type = type(once)
    if not is_object_class(kind):
        return MISSING
    values = {name: getattr(once, name) for name in fields_of(kind) if hasattr(once, name)}
    twice = validate_alone(kind, values)
    if twice is MISSING and is_model(kind):  # the default of an unset field may be invalid, as in `seats: int = None`
        set_names = getattr(once, FIELDS_SET)
        twice = validate_alone(kind, {name: value for name, value in values.items() if name in set_names})
    return twice
