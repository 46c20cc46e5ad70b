"""Writes the page of limits from the constants.

Each file in `reference/limits/` lists rows under their headings:

    [[Tasks]]
    what = "the longest pause between two tries"
    value = "converge.coordination._tasks.transitions:MAX_RETRY_PAUSE_SEC"
    unit = "seconds"
    change = "`backoff=`"

`value` is `MODULE:NAME`, or `MODULE:NAME(PARAMETER)` for the default of a parameter. `unit` is "seconds", "bytes", or
the noun that follows the number, if any. A row without `change` cannot be changed.
"""

import inspect
import pkgutil
import tomllib
from datetime import timedelta

from docs.generate.markdown import page, table
from docs.generate.source import REFERENCE

_INTRODUCTION = (
    "Sizes, timeouts and retention times. Where the last column names a setting, the value is its default. "
    "Otherwise the value is fixed."
)
# The size of each unit, and the least value for which it is used.
_TIME_UNITS = {"days": (86_400, 2), "h": (3_600, 1), "min": (60, 3)}
_BYTE_UNITS = {"GiB": (2**30, 1), "MiB": (2**20, 1), "MB": (10**6, 1), "KiB": (2**10, 1), "kB": (10**3, 1)}


def _value_of(reference: str) -> float:
    name, _, parameter = reference.removesuffix(")").partition("(")
    value = pkgutil.resolve_name(name)
    if parameter:
        value = inspect.signature(value).parameters[parameter].default
    if isinstance(value, timedelta):
        return value.total_seconds()
    if not isinstance(value, int | float):
        raise TypeError(f"{reference} is {value!r}, which is no number")
    return value


def _with_unit(value: float, unit: str) -> str:
    larger_units = {"seconds": _TIME_UNITS, "bytes": _BYTE_UNITS}.get(unit, {})
    for name, (size, least) in larger_units.items():
        if value >= least * size and value % size == 0:
            return f"{int(value // size):,} {name}"
    number = f"{int(value):,}" if value == int(value) else f"{value:g}"
    return f"{number} {'s' if unit == 'seconds' else unit}".strip()


def render() -> str:
    """Return the text of the page."""
    blocks = [_INTRODUCTION]
    for file in sorted(REFERENCE.glob("limits/*.toml")):
        for heading, limits in tomllib.loads(file.read_text("utf-8")).items():
            rows = []
            for limit in limits:
                if unknown := limit.keys() - {"what", "value", "unit", "change"}:
                    raise ValueError(f"{file.name}: {limit['what']}: unknown key {min(unknown)}")
                value = _with_unit(_value_of(limit["value"]), limit.get("unit", ""))
                rows.append((limit["what"], value, limit.get("change", "")))
            blocks += [f"## {heading}", table(["what", "value", "to change it"], rows)]
    return page("Limits", "the constants that the files in limits/ name", blocks)
