"""The text of arguments under which 0.4 stores a result. It must not change, although unequal calls can share it."""

from __future__ import annotations

import json
import sys
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from pathlib import PurePath
from typing import Any
from uuid import UUID

from converge.extensions.llm._relay.fingerprint import fields_of, is_data


def key_text(value: object) -> str:
    """Return the text of a call's arguments."""
    try:
        return json.dumps(value, sort_keys=True, default=_describe_argument)
    except (TypeError, ValueError):  # keys that JSON does not have, or a cycle
        return ascii(value)
    except AttributeError:  # an `InitVar` or an unset field, for which 0.4 has stored nothing
        return ""


def omits_data(arguments: dict[str, object]) -> bool:
    """Return whether the text of these arguments lacks a value or a field that tells calls apart."""
    omissions = ["self" in arguments]

    def describe(value: object) -> object:
        description = _describe_argument(value)
        if isinstance(value, set | frozenset):
            omissions.extend(_is_missing(item, str(item)) for item in value)
        elif isinstance(description, dict):
            omissions.append(bool(getattr(value, "__pydantic_extra__", None)))
        elif description == type(value).__name__:
            omissions.append(is_data(value))
        return description

    try:
        json.dumps(arguments, sort_keys=True, default=describe)
    except (TypeError, ValueError):
        return "self" in arguments or _is_missing(arguments, repr(arguments))
    return any(omissions)


def _is_missing(value: object, text: str, ancestors: tuple[int, ...] = ()) -> bool:
    """Return whether some data of `value` does not appear in `text`, as with a field that has `repr=False`."""
    if id(value) in ancestors or not is_data(value):
        return False
    if (fields := fields_of(value)) is not None:
        parts = [*fields.values()]
    elif isinstance(value, dict):
        parts = [*value, *value.values()]
    elif isinstance(value, list | tuple | set | frozenset):
        parts = [*value]
    else:
        is_shown = repr(value) in text or str(value) in text
        return hasattr(value, "get_secret_value") or not is_shown
    return any(_is_missing(part, text, (*ancestors, id(value))) for part in parts)


def _describe_argument(argument: Any) -> object:  # noqa: ANN401  # what JSON does not have
    """Return a value as JSON, or else the name of its class."""
    kind = type(argument)
    if isinstance(argument, date | time | timedelta | Enum | Number | PurePath | UUID | bytes):
        return str(argument)
    if isinstance(argument, set | frozenset):
        return sorted(map(str, argument))
    is_of_library = "-packages" in (getattr(sys.modules.get(kind.__module__), "__file__", None) or "")
    if hasattr(kind, "model_fields") or (is_dataclass(kind) and not is_of_library):
        names = getattr(kind, "model_fields" if hasattr(kind, "model_fields") else "__dataclass_fields__")
        return {name: getattr(argument, name) for name in names}
    return kind.__name__
