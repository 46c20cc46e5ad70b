"""Converting typed values to plain data and back, for tool parameters and task functions.

msgspec does the work, and is imported when it is first needed. It knows scalars, bytes, datetimes, enums, UUIDs,
decimals, dataclasses, attrs classes, Structs, TypedDicts and containers of them; this module adds paths and pydantic
models.
"""

from __future__ import annotations

import inspect
import typing
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, cast

import attrs

from converge.core.plain import Plain, check, copied, repack

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

__all__ = [
    "ValueType",
    "add_enum_types",
    "as_plain",
    "check_parameters",
    "decode_custom",
    "hints_of",
    "schema_of_custom",
]

_JSON_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null"}
_PLAIN = frozenset(
    {"AnyType", "NoneType", "BoolType", "IntType", "FloatType", "StrType", "BytesType", "ListType", "UnionType"}
)


def check_parameters(function: Callable[..., object], *, hinted: bool) -> None:
    """Raise `TypeError` unless each parameter of `function` can be given by name, and has a type hint if `hinted`."""
    for parameter in inspect.signature(function).parameters.values():
        where = f"{function.__qualname__}: the parameter {parameter.name!r}"
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            raise TypeError(f"{where} takes any number of values, which no schema can describe; name each parameter")
        if parameter.kind is parameter.POSITIONAL_ONLY:
            raise TypeError(f"{where} is positional-only, but parameters come by name; remove the slash")
        if hinted and parameter.annotation is parameter.empty:
            raise TypeError(f"{where} has no type hint; write one, such as {parameter.name}: str")


def hints_of(function: Callable[..., object]) -> dict[str, Any]:
    """Return the resolved type hints of `function`. Raises `TypeError` for an undefined name."""
    try:
        return typing.get_type_hints(function, include_extras=True)
    except NameError as error:
        raise TypeError(
            f"{function.__qualname__}: a type hint cannot be resolved ({error}); define or import it at module level"
        ) from None


class ValueType:
    """Converts values of one type hint for storage. Raises `TypeError` if such values cannot be stored."""

    def __init__(self, hint: Any) -> None:  # noqa: ANN401  # a hint is not a class
        import msgspec

        self._hint = Any if hint is object else hint
        self._scalar = hint if hint in (*_JSON_TYPES, bytes) else None  # a value of just this type needs no conversion
        self.info = msgspec.inspect.type_info(self._hint)
        parts = [*_parts(self.info, set())]
        for part in parts:
            if (reason := _why_unusable(part)) is not None:
                raise TypeError(reason)
        self._may_have_sets = any(type(part).__name__ in ("SetType", "FrozenSetType", "CustomType") for part in parts)
        self._is_plain = all(
            type(part).__name__ in _PLAIN
            or (isinstance(part, msgspec.inspect.DictType) and type(part.key_type).__name__ in ("AnyType", "StrType"))
            for part in parts
        )

    def to_plain(self, value: object) -> Plain:
        """Return `value` as plain data. Raises `TypeError` if it does not have this type, or cannot be stored.

        Where the hint does not say what a value is (`Any`, `dict`), it has to be plain data already: its type could not
        be restored.
        """
        if type(value) is self._scalar:
            check(value)
            return cast("Plain", value)
        import msgspec

        data = value
        if not self._is_plain:
            data = msgspec.to_builtins(value, builtin_types=(bytes,), str_keys=True, enc_hook=_encode_custom)
        try:
            check(data)
        except TypeError as error:
            raise TypeError(f"{error}, or a type hint that says what it is") from None
        try:
            msgspec.convert(data, self._hint, builtin_types=(bytes,), str_keys=True, dec_hook=decode_custom)
        except msgspec.ValidationError as error:
            raise TypeError(str(error)) from None
        return cast("Plain", _with_sorted_sets(value, data) if self._may_have_sets else data)

    def from_plain(self, data: Plain) -> Any:  # noqa: ANN401  # what the hint says
        """Restore a value from the output of `to_plain`. Raises `TypeError` if `data` does not match.

        JSON is accepted too: bytes may be base64.
        """
        if type(data) is self._scalar:
            return data
        import msgspec

        try:
            return msgspec.convert(data, self._hint, str_keys=True, dec_hook=decode_custom)
        except msgspec.ValidationError as error:
            raise TypeError(str(error)) from None


def as_plain(value: object, what: str = "the value") -> Plain:
    """Return a copy of `value` as plain data, converted like an argument with a type hint.

    Raises `TypeError`, which calls it `what`.
    """
    try:
        check(value)
    except TypeError:
        import msgspec

        try:
            data = msgspec.to_builtins(value, builtin_types=(bytes,), str_keys=True, enc_hook=_encode_custom)
            check(data)
            value = _with_sorted_sets(value, data)
        except (TypeError, RecursionError) as error:
            raise TypeError(f"{what} must be plain data or a typed value, such as a dataclass: {error}") from None
    return copied(cast("Plain", value))


def _with_sorted_sets(value: Any, data: Any) -> Any:  # noqa: ANN401  # a value, and its plain form
    """Sort the lists that were sets: their order differs between processes, and equal calls must look equal."""
    if _is_model(type(value)):
        value = _encode_custom(value)
    if isinstance(data, dict):
        parts = value.values() if isinstance(value, dict) else [getattr(value, name, None) for name in data]
        return {name: _with_sorted_sets(part, data[name]) for name, part in zip(data, parts, strict=False)}
    if isinstance(value, list | tuple | set | frozenset):
        items = [*map(_with_sorted_sets, value, data)]
        return sorted(items, key=repack) if isinstance(value, set | frozenset) else items
    return data


def decode_custom(kind: Any, data: Any) -> Any:  # noqa: ANN401  # for msgspec's `dec_hook`
    """Return an instance of a class that msgspec does not know."""
    if _is_model(kind):
        return data if isinstance(data, kind) else kind.model_validate(data)
    if _is_path(kind) and isinstance(data, str | PurePath):
        return kind(data)
    raise TypeError(f"expected {kind.__name__}, got {type(data).__name__}")


def schema_of_custom(kind: Any) -> dict[str, Any]:  # noqa: ANN401  # for msgspec's `schema_hook`
    """Return the JSON schema of a class that msgspec does not know. Raises `NotImplementedError` if it has none."""
    if _is_model(kind):
        return cast("dict[str, Any]", kind.model_json_schema())
    if _is_path(kind):
        return {"type": "string", "format": "path"}
    raise NotImplementedError


def add_enum_types(schema: Any) -> None:  # noqa: ANN401  # JSON
    """Add the `type` that msgspec leaves out beside `enum`, everywhere in `schema`. Some models' vendors require it."""
    if isinstance(schema, dict):
        if isinstance(schema.get("enum"), list) and "type" not in schema:
            types = sorted({_JSON_TYPES[type(value)] for value in schema["enum"] if type(value) in _JSON_TYPES})
            schema["type"] = types[0] if len(types) == 1 else types
        for part in schema.values():
            add_enum_types(part)
    elif isinstance(schema, list):
        for part in schema:
            add_enum_types(part)


def _encode_custom(value: Any) -> object:  # noqa: ANN401  # for msgspec's `enc_hook`
    if _is_model(type(value)):
        return value.model_dump(by_alias=True, round_trip=True)
    if isinstance(value, PurePath):
        return str(value)
    raise TypeError(f"{type(value).__module__}.{type(value).__qualname__} cannot be stored")


def _is_model(kind: object) -> bool:
    """Return whether this is a model class of pydantic, which need not be installed."""
    return isinstance(kind, type) and hasattr(kind, "model_validate") and hasattr(kind, "model_dump")


def _is_path(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, PurePath)


def _why_unusable(part: Any) -> str | None:  # noqa: ANN401  # a type of `msgspec.inspect`
    """Return why values that have this type somewhere cannot be stored, or None if they can."""
    kind = getattr(part, "cls", None)
    if type(part).__name__ == "CustomType" and not (_is_model(kind) or _is_path(kind)):
        return f"{getattr(kind, '__qualname__', kind)} cannot be stored"
    if isinstance(kind, type) and attrs.has(kind):
        hidden = next((field.name for field in attrs.fields(kind) if field.name.startswith("_")), None)
        if hidden is not None:  # msgspec leaves it out
            return f"{kind.__qualname__} has the private field {hidden!r}, which would not be stored; rename it"
    return None


def _parts(info: Any, seen: set[int]) -> Iterator[Any]:  # noqa: ANN401  # a type of `msgspec.inspect`
    """Yield `info`, and the types that it is made of."""
    import msgspec

    if id(info) in seen:  # a class that has itself as a field
        return
    seen.add(id(info))
    if isinstance(info, msgspec.inspect.Type):
        yield info
    for name in info.__struct_fields__:
        if name in ("default", "default_factory", "cls", "values"):
            continue
        value = getattr(info, name)
        for each in value if isinstance(value, tuple) else (value,):
            if isinstance(each, msgspec.inspect.Type | msgspec.inspect.Field):
                yield from _parts(each, seen)
