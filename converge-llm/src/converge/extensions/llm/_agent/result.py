"""The type of a task's result: a JSON schema for the model, and validation of what the model returns."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from converge.core._tool_schema import is_for_pydantic, with_integers
from converge.core._typed_values import ValueType, add_enum_types, schema_of_custom

if TYPE_CHECKING:
    from collections.abc import Iterable

    from converge.core.plain import Plain

__all__ = ["ResultType", "any_of", "object_of", "result_schema"]

_DEFINITIONS = frozenset({"$defs", "definitions"})  # the second is the name up to draft 7


class ResultType:
    """The type of a result: a class (dataclass, attrs, msgspec, pydantic), any other type hint, or a JSON schema.

    Raises `TypeError` for a type whose values cannot be stored, and `ValueError` for an invalid schema.
    """

    def __init__(self, kind: Any) -> None:  # noqa: ANN401  # a type hint need not be a class
        self._type = None if isinstance(kind, Mapping) else ValueType(_checkable(kind))
        self.schema = dict(kind) if isinstance(kind, Mapping) else result_schema(kind)
        if self._type is None:
            import jsonschema  # takes a tenth of a second, and most agents need none
            import referencing

            kind_of_check = jsonschema.validators.validator_for(self.schema, jsonschema.Draft202012Validator)
            try:
                kind_of_check.check_schema(self.schema)
            except jsonschema.SchemaError as error:
                raise ValueError(f"the schema of the result is invalid at {error.json_path}: {error.message}") from None
            self._validator = kind_of_check(self.schema, registry=referencing.Registry())  # the default fetches URLs

    def checked(self, data: Plain) -> Plain:
        """Return `data` in its stored form. Raises `TypeError` or `ValueError` saying what is invalid, and where."""
        if self._type is not None:
            try:
                value = self._type.from_plain(data)
            except TypeError:  # some models write 3.0 for an integer
                value = self._type.from_plain(cast("Plain", with_integers(data)))
            return self._type.to_plain(value)
        import jsonschema
        from referencing.exceptions import Unresolvable

        try:
            error = jsonschema.exceptions.best_match(self._validator.iter_errors(data))
        except Unresolvable as missing:
            raise ValueError(f"the schema refers to {missing.ref!r}, which is not part of it") from None
        if error is not None:
            raise ValueError(f"{error.message:.300} - at `{error.json_path}`")
        return data


def result_schema(kind: Any) -> dict[str, Any]:  # noqa: ANN401  # a type hint need not be a class
    """Return the JSON schema (draft 2020-12) of a type, for `Task(outputs=…)`. Objects have exactly its fields."""
    import msgspec

    nested: dict[str, Any] = {}  # what the schemas of pydantic models refer to

    def custom(part: type) -> dict[str, Any]:
        schema = schema_of_custom(part)
        nested.update(schema.pop("$defs", {}))
        return schema

    (schema,), components = msgspec.json.schema_components(
        [_checkable(kind)], schema_hook=custom, ref_template="#/$defs/{name}"
    )
    components |= nested
    if "$ref" in schema and schema["$ref"].count("/") == 2 and not _mentions(components, schema["$ref"]):
        schema = components.pop(schema["$ref"].rpartition("/")[2])
    whole = schema | ({"$defs": components} if components else {})
    add_enum_types(whole)
    return cast("dict[str, Any]", _closed(whole))


def object_of(**properties: Any) -> dict[str, Any]:  # JSON schemas
    """Return the schema of an object with exactly these properties."""
    parts, definitions = _without_definitions(properties.values())
    closed = {"type": "object", "properties": dict(zip(properties, parts, strict=True))}
    return closed | {"required": [*properties], "additionalProperties": False} | definitions


def any_of(*schemas: dict[str, Any]) -> dict[str, Any]:
    """Return a schema that matches any of `schemas`."""
    parts, definitions = _without_definitions(schemas)
    return {"anyOf": parts} | definitions


def _checkable(kind: Any) -> Any:  # noqa: ANN401  # type hints
    """`kind`, as a pydantic model if it has parts that msgspec would ignore, such as the bounds of a `Field`."""
    if hasattr(kind, "model_validate") or not is_for_pydantic(kind, set()):
        return kind
    from pydantic import RootModel

    return RootModel[kind]


def _without_definitions(schemas: Iterable[dict[str, Any]]) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Split the definitions from `schemas`. They belong in the enclosing schema, as references start at the root."""
    parts: list[dict[str, Any]] = []
    definitions: dict[str, Any] = {}
    for schema in schemas:
        for key in schema.keys() & _DEFINITIONS:
            definitions[key] = definitions.get(key, {}) | schema[key]
        parts.append({key: value for key, value in schema.items() if key not in _DEFINITIONS})
    return parts, definitions


def _mentions(value: object, reference: str) -> bool:
    if isinstance(value, dict):
        return value.get("$ref") == reference or any(_mentions(item, reference) for item in value.values())
    return isinstance(value, list) and any(_mentions(item, reference) for item in value)


def _closed(schema: Any) -> Any:  # noqa: ANN401  # JSON
    """Return `schema` in the form that vendors can enforce: all fields required, no extras, no titles or defaults."""
    if isinstance(schema, list):
        return [_closed(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    kept = {key: value for key, value in schema.items() if key not in ("title", "default")}
    for key, value in kept.items():
        by_name = key in ("properties", "$defs")
        kept[key] = {name: _closed(item) for name, item in value.items()} if by_name else _closed(value)
    if kept.get("type") == "object" and "properties" in kept:
        kept |= {"required": [*kept["properties"]], "additionalProperties": False}
    return kept
