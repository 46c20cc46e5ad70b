"""Going through the items of any builtin container, or of a subclass of one."""

from collections import deque
from copy import copy
from typing import Any
lazy from collections.abc import Callable

from converge.core._values.fields import MISSING, is_named_tuple
from converge.core._values.hints import COLLECTIONS

_ORDERED = (list, tuple, deque)


def is_container(value: object) -> bool:
    """Return whether `with_items` takes `value`. A named tuple counts as an object with fields."""
    return isinstance(value, (*COLLECTIONS, dict)) and not is_named_tuple(type(value))


def with_items(container: Any, replace: Callable[[Any, Any], object]) -> object:  # noqa: ANN401  # a container
    """Return a container of the same class, with `replace(key or index, item)` in place of each item."""
    if isinstance(container, dict):
        changed = copy(container)
        for key, item in container.items():
            changed[key] = replace(key, item)
        return changed

    items = [replace(index, item) for index, item in enumerate(container)]
    if isinstance(container, tuple | frozenset):
        base: Any = tuple if isinstance(container, tuple) else frozenset
        return base.__new__(type(container), items)
    # A copy keeps the attributes of a subclass, and the `maxlen` of a deque.
    refilled = copy(container)
    refilled.clear()
    fill = refilled.update if isinstance(container, set) else refilled.extend
    fill(items)
    return refilled


def counterpart(other: object, container: Any, key: Any) -> object:  # noqa: ANN401  # a container, and its key
    """Return the item of `other` that stands where `container` has `key`, or `MISSING` if there is no telling."""
    if isinstance(container, dict):
        return other.get(key, MISSING) if isinstance(other, dict) else MISSING
    if not isinstance(container, _ORDERED) or not isinstance(other, _ORDERED):
        return MISSING
    return other[key] if len(other) == len(container) else MISSING
