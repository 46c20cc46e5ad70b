"""Which JSON schemas a vendor can enforce without excluding any of their values."""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

__all__ = ["is_closed", "schema_format", "without_narrow_formats"]

_STRICT_KEYWORDS: Final = frozenset(
    {"type", "properties", "required", "additionalProperties", "items", "anyOf", "enum", "const", "$ref", "$defs"}
    | {"title", "description", "pattern", "format", "minItems", "maxItems", "multipleOf"}
    | {"minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"}
)
"""The schema keywords that OpenAI's strict mode supports (see its guide to structured outputs)."""
_NOT_CONVERTED: Final = frozenset({"allOf", "definitions", "patternProperties", "prefixItems"})
_EXACT_FORMATS: Final = ("date", "email", "hostname", "ipv4", "ipv6", "uri", "uuid")


def schema_format(schema: dict[str, Any]) -> dict[str, Any]:
    """Describe the schema of a reply as OpenAI and Mistral take it, as strict where that is possible."""
    schema = without_narrow_formats(schema)
    return {"name": "reply", "schema": schema, "strict": all(map(_can_be_strict, _walk(schema)))}


def is_closed(schema: dict[str, Any]) -> bool:
    """Return whether Anthropic's library can convert `schema`: it forbids the keys that an object does not name."""
    return all(map(_names_its_keys, _walk(schema)))


def without_narrow_formats(schema: dict[str, Any]) -> dict[str, Any]:
    """Return `schema` with most formats as descriptions. RFC 3339 has no naive time and no negative duration."""
    schema = copy.deepcopy(schema)
    for part in _walk(schema):
        if isinstance(part, dict) and "format" in part and part["format"] not in _EXACT_FORMATS:
            part["description"] = f"{part.get('description', '')} (format: {part.pop('format')})".lstrip()
    return schema


def _walk(schema: object) -> Iterator[object]:
    """Yield `schema` and the schemas in it, as far as a vendor enforces them."""
    yield schema
    if isinstance(schema, dict):
        parts = [*schema.get("properties", {}).values(), *schema.get("$defs", {}).values()]
        parts += [*schema.get("anyOf", ()), *schema.get("oneOf", ())]
        if "items" in schema:
            parts.append(schema["items"])
        for part in parts:
            yield from _walk(part)


def _can_be_strict(part: object) -> bool:
    if not isinstance(part, dict) or not part.keys() <= _STRICT_KEYWORDS:
        return False
    kind = part.get("type", ())
    if "object" in kind:
        are_all_required = set(part.get("required", ())) == set(part.get("properties", ()))
        return are_all_required and part.get("additionalProperties") is False
    if "array" in kind:
        return "items" in part
    return bool(part.keys() & {"type", "anyOf", "$ref", "enum", "const"})  # strict mode has no "any value"


def _names_its_keys(part: object) -> bool:
    if not isinstance(part, dict) or part.keys() & _NOT_CONVERTED:
        return False
    named = set(part.get("properties", ()))
    is_record = bool(named) and named.issuperset(part.get("required", ()))
    return "object" not in part.get("type", ()) or part.get("additionalProperties", not is_record) is False
