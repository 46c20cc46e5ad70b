"""What today's classes make of the plain form of a value, or of one of its parts."""

from __future__ import annotations

from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

from converge.core._plain_form import decode, encode, for_msgspec
from converge.core._values.fields import MISSING, fields_of, is_named_tuple, is_record
from converge.core._values.rows import is_row

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from converge.core._values.hints import Hint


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


def validate_alone(kind: Any, values: Mapping[str, object]) -> Any:  # noqa: ANN401  # a class, and its instance
    """Return what a class makes of the plain forms of these `values`, given by name; `MISSING` if it refuses."""
    fields = fields_of(kind)
    data: dict[str, object] = {}
    for name, value in values.items():
        key = fields[name].keys[0] if name in fields else name
        with suppress(TypeError):  # it is no data, such as a lock
            data[key] = encode(value)

    with suppress(Exception):  # a validator may refuse in any way
        if is_row(kind):  # no other way of making a row validates it
            return kind.model_validate(data)
        if is_named_tuple(kind) or getattr(getattr(kind, "__struct_config__", None), "array_like", False):
            items = [
                data[field.keys[0]] if field.keys[0] in data else field.make_default() for field in fields.values()
            ]
            return decode(items, for_msgspec(kind))
        is_root_model = getattr(kind, "__pydantic_root_model__", False)
        return decode(data["root"] if is_root_model else data, for_msgspec(kind))
    return MISSING


def validate_again_alone(once: object) -> object:
    """Return what the class of an object makes of that object's own fields."""
    kind: type = type(once)
    if not is_record(kind) and not is_named_tuple(kind):
        return MISSING
    return validate_alone(kind, {name: getattr(once, name) for name in fields_of(kind) if hasattr(once, name)})
