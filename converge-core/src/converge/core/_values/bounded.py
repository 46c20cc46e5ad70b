"""Applying all the bounds of a type hint to a value, however deep they are nested.

msgspec decodes values, but it skips the bounds of other libraries, and has none for decimals and dates. So the bounds
are checked on the decoded value. A class of pydantic checks its own fields, and is left alone.
"""

import typing
from collections.abc import Collection, Mapping
from functools import partial
from types import UnionType
from typing import Any, Final
lazy from collections.abc import Callable, Iterable, Iterator

from converge.core._values.bounds import BrokenBound, bounds_in, is_field, validator_in
from converge.core._values.fields import has_fields, is_typed_dict, with_metadata
from converge.core._values.hints import applied_fields, class_of, fits, inner_hint, is_any, options_of
lazy from converge.core._types.shapes import Shape
lazy from converge.core._values.bounds import Bound
lazy from converge.core._values.hints import Hint

type Check = Callable[[Any, str], None]
"""Takes a value and its place, such as `$.items[2]`. Raises `BrokenBound`, or `TypeError` for a wrong class."""

_UNIONS: Final = (typing.Union, UnionType)
_LENGTHS: Final[dict[str, tuple[type, ...]]] = {"min_length": (int,), "max_length": (int,)}
_SHAPE_LIMITS: Final[dict[str, dict[str, tuple[type, ...]]]] = {
    "int": dict.fromkeys(("gt", "ge", "lt", "le"), (int,)),
    "float": dict.fromkeys(("gt", "ge", "lt", "le"), (int, float)),
    "str": _LENGTHS,
    "bytes": _LENGTHS,
}
"""For each kind of shape, the bounds that it can have, and the classes of their limits."""
_SAME_SIDE: Final = {"gt": "ge", "ge": "gt", "lt": "le", "le": "lt"}
_MAX_SHAPE_LIMIT: Final = 2**62


class UnusableBound(TypeError):
    """A type hint demands something that would not be applied."""


def check_of(hint: Hint, *, is_validated: bool = False) -> Check | None:
    """Return the check of the bounds in `hint`, or None if it has none. Raises `UnusableBound`.

    If pydantic has validated the values before (`is_validated`), a part that has a validator is skipped, not refused.
    """
    return _Compiler(is_validated=is_validated).compile(hint)


class _Compiler:
    """Makes the checks of one hint and of its parts."""

    def __init__(self, *, is_validated: bool) -> None:
        self._is_validated = is_validated
        self._begun: list[tuple[Hint, list[Check]]] = []  # the hints that may contain themselves, with their checks

    def compile(self, hint: Hint) -> Check | None:
        if not _demands_something(hint, []):
            return None
        if not _may_contain_itself(hint):
            return self._compile_new(hint)
        checks = next((checks for begun, checks in self._begun if begun == hint), None)
        if checks is None:
            checks = []
            self._begun.append((hint, checks))
            checks += filter(None, [self._compile_new(hint)])
        return partial(_check_all, checks)

    def _compile_new(self, hint: Hint) -> Check | None:
        if class_of(hint) is typing.Annotated:
            return self._compile_annotated(hint)
        if (inner := inner_hint(hint)) is not hint:
            return self.compile(inner)
        kind = class_of(hint)
        if has_fields(kind):
            checks = {name: self.compile(field_hint) for name, field_hint in _field_hints(hint).items()}
            return partial(_check_fields, hint, {name: check for name, check in checks.items() if check})
        args = typing.get_args(hint)
        parts = [self.compile(argument) for argument in args]
        if kind in _UNIONS:
            return partial(_check_union, [*zip(args, parts, strict=True)])
        return partial(_check_items, parts, _is_fixed_tuple(hint))

    def _compile_annotated(self, hint: Hint) -> Check | None:
        if (validator := validator_in(hint.__metadata__)) is not None:
            # Pydantic runs the validator itself, as it does for the arguments of a plain `@tool`.
            if self._is_validated:
                return None
            raise UnusableBound(
                f"its {validator} would not run, since only bounds are applied outside a pydantic model; "
                "move the value into a field of a model, or check it in the function"
            )
        bounds = bounds_in(hint.__metadata__)
        options = [option for option in options_of(hint) if option is not type(None)]
        for bound in bounds:
            if options and not any(_may_apply(bound, option) for option in options):
                name = getattr(options[0], "__name__", options[0])
                raise UnusableBound(f"the bound {bound} does not apply to {name}; correct it, or remove it")
        own = partial(_check_bounds, bounds, len(options) > 1)
        inner = self.compile(hint.__origin__)
        return own if inner is None else partial(_check_all, [inner, own])


def _may_apply(bound: Bound, option: Hint) -> bool:
    kind = class_of(option)
    return not isinstance(kind, type) or bound.may_apply_to(kind)


def _may_contain_itself(hint: Hint) -> bool:
    kind = class_of(hint)
    is_alias = hasattr(kind, "__value__")
    return is_alias or has_fields(kind)


def _is_fixed_tuple(hint: Hint) -> bool:
    return class_of(hint) is tuple and ... not in typing.get_args(hint)


def _demands_something(hint: Hint, seen: list[Hint]) -> bool:
    """Return whether there is a bound or a validator in `hint`, outside the classes of pydantic."""
    kind = class_of(hint)
    if kind is typing.Annotated:
        has_own = bounds_in(hint.__metadata__) or validator_in(hint.__metadata__)
        return bool(has_own) or _demands_something(hint.__origin__, seen)
    if kind is typing.Literal or hasattr(kind, "__pydantic_validator__"):
        return False
    if _may_contain_itself(hint):
        if hint in seen:
            return False
        seen.append(hint)
    if (inner := inner_hint(hint)) is not hint:
        return _demands_something(inner, seen)
    parts = _field_hints(hint).values() if has_fields(kind) else typing.get_args(hint)
    return any(_demands_something(part, seen) for part in parts)


def _field_hints(hint: Hint) -> dict[str, Hint]:
    """Return the hints of the fields of a class. That of `euros: int = Field(gt=0)` has the `Field` too."""
    return {
        name: with_metadata(field.hint, [field.default] if is_field(field.default) else [])
        for name, field in applied_fields(hint).items()
    }


def _check_all(checks: list[Check], value: object, where: str) -> None:
    for check in checks:
        check(value, where)


def _check_bounds(bounds: list[Bound], is_of_union: bool, value: object, where: str) -> None:
    if value is None:
        return
    for bound in bounds:
        # In `Annotated[int | Literal["all"], Field(gt=0)]`, the bound is meant for the number.
        if is_of_union and not bound.may_apply_to(type(value)):
            continue
        if not bound.is_kept_by(value):
            # The value stays out of the text, since errors are logged and stored.
            place = "" if where == "$" else f" - at `{where}`"
            raise BrokenBound(f"Expected `{type(value).__name__}` with {bound}{place}")


def _check_fields(hint: Hint, checks: dict[str, Check], value: object, where: str) -> None:
    fields = applied_fields(hint)
    for name, check in checks.items():
        part = value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)
        # As in pydantic, a field's own default need not keep its bounds.
        if not fields[name].is_default(part):
            check(part, f"{where}.{name}")


def _check_items(checks: list[Check | None], is_fixed_tuple: bool, value: object, where: str) -> None:
    """Check a container. `checks` are those of the arguments of its hint."""
    if isinstance(value, str | bytes) or not isinstance(value, Collection):
        return
    if isinstance(value, Mapping):
        check_key, check_item = (*checks, None)[:2]
        for key, item in value.items():
            if check_key is not None:
                check_key(key, f"{where}[key]")
            if check_item is not None:
                check_item(item, f"{where}[...]")
        return
    item_checks = checks if is_fixed_tuple else checks[:1] * len(value)
    for index, (item, check) in enumerate(zip(value, item_checks, strict=False)):
        if check is not None:
            check(item, f"{where}[{index}]")


def _check_union(members: list[tuple[Hint, Check | None]], value: object, where: str) -> None:
    """Raise unless one member takes `value`. That no member has its class is for the check of types to say."""
    errors = []
    for member, check in members:
        if check is not None and any(_has_class(value, option) for option in options_of(member)):
            try:
                check(value, where)
            except TypeError as error:
                errors.append(error)
                continue
        if fits(value, member):
            return
    if errors:
        raise next((error for error in errors if isinstance(error, BrokenBound)), errors[0])


def _has_class(value: object, option: Hint) -> bool:
    kind = class_of(option)
    if is_typed_dict(kind):
        return isinstance(value, dict)
    if has_fields(kind):
        return isinstance(value, kind)
    return fits(value, kind if isinstance(kind, type) else option)


def with_limits(shape: Shape, hint: Hint) -> Shape:
    """Return the `shape` that msgspec has found for `hint`, with the bounds of other libraries that a shape can have.

    A shape must not accept less than its hint. So a part that several members of a union may stand for gets no bounds.
    """
    kind, detail = shape
    if kind == "union":
        return [kind, [with_limits(member, hint) for member in detail]]
    matches = [(option, bounds) for option, bounds in _options_with_bounds(hint) if _may_have_shape(option, kind)]
    if len(matches) != 1:
        return shape
    option, bounds = matches[0]
    if kind in _SHAPE_LIMITS:
        return [kind, _added_limits(detail, bounds, _SHAPE_LIMITS[kind])]
    if kind == "object" and has_fields(class_of(option)):
        declared = applied_fields(option)
        hints = {declared[name].keys[0]: field_hint for name, field_hint in _field_hints(option).items()}
        fields = {}
        for key, (part, is_required) in detail.items():
            fields[key] = [with_limits(part, hints.get(key, Any)), is_required]
        return [kind, fields]
    args = typing.get_args(option)
    if kind in ("list", "dict") and args and not _is_fixed_tuple(option):
        return [kind, with_limits(detail, args[-1] if kind == "dict" else args[0])]
    return shape


def _options_with_bounds(hint: Hint, outer: Iterable[Bound] = ()) -> Iterator[tuple[Hint, list[Bound]]]:
    """Yield the members of a union, or else the hint alone, each with the bounds that are declared around it."""
    if (inner := inner_hint(hint)) is not hint:
        metadata = hint.__metadata__ if class_of(hint) is typing.Annotated else ()
        yield from _options_with_bounds(inner, [*outer, *bounds_in(metadata)])
    elif class_of(hint) in _UNIONS:
        for member in typing.get_args(hint):
            yield from _options_with_bounds(member, outer)
    else:
        yield hint, [*outer]


def _may_have_shape(option: Hint, shape_kind: str) -> bool:
    kind = class_of(option)
    if is_any(kind) or not isinstance(kind, type):
        return kind is not typing.Literal
    if has_fields(kind):
        return shape_kind == "object"
    if kind in (int, float, bytes, type(None)):
        return shape_kind == kind.__name__
    if issubclass(kind, Collection) and not issubclass(kind, str):
        return shape_kind == ("dict" if issubclass(kind, Mapping) else "list")
    return shape_kind == "str"


def _added_limits(
    limits: dict[str, object], bounds: list[Bound], allowed: dict[str, tuple[type, ...]]
) -> dict[str, object]:
    limits = dict(limits)
    for name, limit, _ in bounds:
        # msgspec takes one limit for each side, which has to fit into 64 bits.
        is_taken = name in limits or _SAME_SIDE.get(name) in limits
        if is_taken or type(limit) not in allowed.get(name, ()):
            continue
        if abs(limit) < _MAX_SHAPE_LIMIT:
            limits[name] = limit
    return limits
