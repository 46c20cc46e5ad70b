"""Whether the texts of a result only repeat its structured data, as many servers write them for older clients."""

import json
lazy from collections.abc import Hashable, Iterable


def only_repeat(texts: Iterable[str], data: object) -> bool:
    """Return whether each of `texts` is `data`, or a part of it at any depth, as a text or as JSON."""
    parts: set[Hashable] = {""}
    _collect_parts(data, parts)
    return all(text.strip() in parts or _is_json_of(text, parts) for text in texts)


def _is_json_of(text: str, parts: set[Hashable]) -> bool:
    try:
        return _collect_parts(json.loads(text), set()) in parts
    except ValueError, RecursionError:
        return False


def _collect_parts(value: object, parts: set[Hashable]) -> Hashable:
    """Add a hashable form of `value` and of all its parts to `parts`, and return that of `value`."""
    form: Hashable = value
    if isinstance(value, dict):
        form = frozenset((key, _collect_parts(item, parts)) for key, item in value.items())
    elif isinstance(value, list):
        form = tuple(_collect_parts(item, parts) for item in value)
    elif isinstance(value, str):
        form = value.strip()
    parts.add(form)
    return form
