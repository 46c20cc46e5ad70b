"""The results of tools as objects. Pydantic AI stores JSON, but hooks and validators expect what the tool returned."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

from pydantic import TypeAdapter
from pydantic_ai import ToolReturn
from pydantic_core import to_json

from converge.extensions.llm import StateChanges
lazy from converge.core.plain import Plain


def dump_result(returned: object, kind: object) -> Plain:
    """Return what to store beside the JSON of a result of the type `kind`. None if nothing is needed, or possible."""
    value = returned.return_value if isinstance(returned, ToolReturn) else returned
    return None if _is_kept_by_json(value) else StateChanges.dump(value, [kind])


def load_result(decoded: object, typed: Plain, kind: Any, tool: str) -> object:  # noqa: ANN401  # an annotation
    """Return the result that Pydantic AI has `decoded` from JSON, and for which `dump_result` has returned `typed`.

    Raises `GiveUp` if it no longer fits its type.
    """
    if typed is not None:
        value = StateChanges.load(typed, [kind], f"the result of {tool}")
        return replace(decoded, return_value=value) if isinstance(decoded, ToolReturn) else value

    # Without `typed`, the result is plain JSON, or could not be stored a second time, as when it is too large. Rebuild
    # it from its JSON if that changes no data.
    with suppress(Exception):  # validators may raise anything
        validated: object = TypeAdapter(kind).validate_python(decoded, by_name=True)
        if to_json(validated, by_alias=False) == to_json(decoded):
            return validated
    return decoded


def _is_kept_by_json(value: object) -> bool:
    """Return whether `value` has only the types of JSON, and those that Pydantic AI restores itself, such as files."""
    if type(value) is list:
        return all(map(_is_kept_by_json, value))
    if type(value) is dict:
        has_text_keys = all(type(key) is str for key in value)
        return has_text_keys and _is_kept_by_json([*value.values()])
    is_scalar = value is None or type(value) in (str, int, float, bool)
    return is_scalar or type(value).__module__ == "pydantic_ai.messages"
