"""Arguments of `LLMAgent` that are written as in a config file: a name, or a table."""

from collections.abc import Mapping
from typing import Any

from attrs import fields_dict

from converge.core.text import did_you_mean


def from_table[T](kind: type[T], given: T | Mapping[str, Any], argument: str) -> T:
    """Return `given` as a `kind`, which is an attrs class. Raises `TypeError` for a key that it does not have."""
    if isinstance(given, kind):
        return given
    if not isinstance(given, Mapping):
        raise TypeError(f"{argument} is {given!r:.80}; give a dict or a {kind.__name__}")
    known = fields_dict(kind)  # type: ignore[arg-type]  # see above
    for key in given.keys() - known.keys():
        hint = did_you_mean(str(key), known) or f" Its keys are {', '.join(known)}."
        raise TypeError(f"{argument} has no key {key!r}.{hint}")
    return kind(**given)
