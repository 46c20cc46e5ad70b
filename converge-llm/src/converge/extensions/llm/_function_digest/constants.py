"""The description of a plain value, which is the same in each process and on each version of Python."""

import os
import re
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import Path
from string import Template
from types import MappingProxyType
from typing import Final
lazy from collections.abc import Callable, Mapping

_WITH_STABLE_REPR: Final = (type(None), type(...), bool, int, float, complex, bytes, range)
_WITH_STABLE_TEXT: Final = (Decimal, Fraction, date, time, timedelta)
_MAX_PATH_CHARS: Final = 200


def describe_constant(value: object, describe_item: Callable[[object], object]) -> object | None:
    """Return the description of a number, a text, a pattern or a collection; None for any other value."""
    if isinstance(value, Enum):
        return ["member", value.name, describe_item(value.value)]
    if isinstance(value, str):
        return ["path"] if _is_local_path(value) else ["text", value]
    if isinstance(value, _WITH_STABLE_REPR):
        return ["value", repr(value)]
    if isinstance(value, _WITH_STABLE_TEXT):
        return [type(value).__name__, str(value)]
    if isinstance(value, re.Pattern):
        return ["pattern", describe_item(value.pattern), int(value.flags)]
    if isinstance(value, Template):
        return ["template", value.template]
    return _describe_collection(value, describe_item)


def _describe_collection(value: object, describe_item: Callable[[object], object]) -> object | None:
    if isinstance(value, dict | MappingProxyType):
        items: Mapping[object, object] = value
        return ["dict", *([describe_item(key), describe_item(item)] for key, item in [*items.items()])]
    if isinstance(value, list | tuple):
        return ["list", *map(describe_item, value)]
    if isinstance(value, set | frozenset):  # its order differs from process to process
        return ["set", *sorted(map(describe_item, value), key=ascii)]
    return None


def _is_local_path(text: str) -> bool:
    """Return whether `text` names a file or folder of this machine, as `os.path.dirname(__file__)` does."""
    if os.sep not in text or len(text) > _MAX_PATH_CHARS:
        return False
    path = Path(text)
    has_folders = len(path.parts) > 1  # a lone "/" is a separator
    try:
        return path.is_absolute() and has_folders and path.exists()
    except OSError, ValueError:
        return False
