"""The text of arguments under which a result is stored. It must not change, although unequal calls can share it."""

import json
import sys
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from pathlib import PurePath
from typing import Any
from uuid import UUID


def key_text(value: object) -> str:
    """Return the text of a call's arguments."""
    try:
        return json.dumps(value, sort_keys=True, default=describe_argument)
    except TypeError, ValueError:  # keys that JSON does not have, or a cycle
        return ascii(value)
    except AttributeError:  # an `InitVar` or an unset field
        return ""


def describe_argument(argument: Any) -> object:  # noqa: ANN401  # what JSON does not have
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
