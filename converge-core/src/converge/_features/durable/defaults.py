"""What the arguments of a call looked like before a deploy added parameters or fields with defaults. No I/O."""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from contextlib import suppress
from itertools import chain, combinations, islice, product
from typing import TYPE_CHECKING, Any

from converge.core._exact_form import plain_inputs

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from converge.app._typed_function import TypedFunction
    from converge.core.plain import Plain

_MAX_FORMS = 1_000
_Field = tuple[object, str]  # its class, or None for a parameter, and its key in the plain form


def earlier_forms(function: TypedFunction, inputs: dict[str, Plain]) -> Iterator[dict[str, Plain]]:
    """Yield the plain form of `inputs` without some of the parameters and fields that have their default.

    The last fields of each class come first, as those are the likeliest to be new.
    """
    plain = plain_inputs(inputs)
    defaults = function.defaults()
    try:
        values = function.arguments(inputs)
    except TypeError:  # the call itself reports it
        return
    yield from forms_without_defaults(plain, values, defaults)


def forms_without_defaults(
    plain: dict[str, Plain], values: Mapping[str, object], defaults: Mapping[str, object]
) -> Iterator[dict[str, Plain]]:
    """Like `earlier_forms`, for any `values` and their `plain` form."""
    found: dict[_Field, None] = {}
    _without(plain, values, defaults, (), found)
    by_class: defaultdict[object, list[_Field]] = defaultdict(list)
    for field in found:
        by_class[field[0]].append(field)
    tails = product(*([fields[at:] for at in range(len(fields), -1, -1)] for fields in by_class.values()))
    others = chain.from_iterable(combinations(found, size) for size in range(1, len(found)))
    for dropped in chain([found], islice((chain(*each) for each in tails), _MAX_FORMS), islice(others, _MAX_FORMS)):
        if fields := {*dropped}:
            yield _without(plain, values, defaults, fields, {})


def _without(
    plain: dict[str, Plain],
    values: Mapping[str, object],
    defaults: Mapping[str, object],
    dropped: Collection[_Field],
    found: dict[_Field, None],
) -> dict[str, Plain]:
    """Return `plain` without the `dropped` fields, and add to `found` all that could be dropped."""

    def fields(data: dict[str, Plain], owner: object, known: Mapping[str, tuple[object, bool]]) -> dict[str, Plain]:
        kept = {}
        for key, item in data.items():
            value, is_default = known.get(key, (None, False))
            if is_default:
                found[owner, key] = None
            if not is_default or (owner, key) not in dropped:
                kept[key] = walk(item, value)
        return kept

    def walk(data: Plain, value: object) -> Plain:
        if isinstance(data, list) and isinstance(value, list | tuple) and len(data) == len(value):
            return [*map(walk, data, value)]
        if isinstance(data, dict) and isinstance(value, dict) and len(data) == len(value):
            return {
                key: walk(item, value.get(key, each))
                for (key, item), each in zip(data.items(), value.values(), strict=True)
            }
        return fields(data, type(value), _fields_of(value)) if isinstance(data, dict) else data

    known = {name: (value, name in defaults and _is_equal(value, defaults[name])) for name, value in values.items()}
    return fields(plain, None, known)


def _fields_of(value: Any) -> dict[str, tuple[object, bool]]:  # noqa: ANN401  # a model of any library
    """Return the value of each field of a model by the keys that it may have, and whether that is its default."""
    kind = type(value)
    found = dict[str, tuple[object, bool]]()

    def add(name: str, default: object, is_made: bool, *aliases: str | None) -> None:
        own = getattr(value, name, None)
        found.update(dict.fromkeys(filter(None, (name, *aliases)), (own, is_made or _is_equal(own, default))))

    if hasattr(kind, "__pydantic_fields_set__"):
        for name, info in kind.model_fields.items():
            is_unset = not info.is_required() and (name not in value.model_fields_set or info.default_factory)
            add(name, info.default, bool(is_unset), info.alias, info.serialization_alias)
        for name in kind.model_computed_fields:
            add(name, None, True)
    elif dataclasses.is_dataclass(value):
        for each in dataclasses.fields(value):
            add(each.name, each.default, each.default_factory is not dataclasses.MISSING)
    elif hasattr(kind, "__struct_fields__"):
        from msgspec import NODEFAULT, structs

        for info in structs.fields(value):
            add(info.name, info.default, info.default_factory is not NODEFAULT, info.encode_name)
    else:
        for attribute in getattr(kind, "__attrs_attrs__", ()):
            add(attribute.name, attribute.default, hasattr(attribute.default, "factory"), attribute.alias)
    return found


def _is_equal(value: object, default: object) -> bool:
    with suppress(Exception):  # as for an array
        return value is default or bool(value == default)
    return False
