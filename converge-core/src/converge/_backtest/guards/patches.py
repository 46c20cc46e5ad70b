"""Replaces a function of a module or a class, for good."""

from functools import wraps
from typing import Any
lazy from collections.abc import Callable


def wrap(owner: object, name: str, wrapper: Callable[..., object]) -> None:
    """Have each call of `owner.name` go to `wrapper`, which gets the original function and then the arguments."""
    original = getattr(owner, name)

    @wraps(original)
    def replacement(*args: Any, **kwargs: Any) -> object:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, replacement)
