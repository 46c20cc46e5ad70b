"""Say which option was meant when a function gets a keyword that it does not have."""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, ParamSpec, TypeVar

from converge.core.text import did_you_mean
from converge.extensions.llm._signatures import signature_of

if TYPE_CHECKING:
    from collections.abc import Callable

_P = ParamSpec("_P")
_R = TypeVar("_R")


def suggest_options(function: Callable[_P, _R]) -> Callable[_P, _R]:
    """Wrap a function. If an `__init__` had `**options` instead, `app.add` would pass it keys such as `count`."""
    known = signature_of(function).parameters

    @wraps(function)
    def checked(*args: _P.args, **kwargs: _P.kwargs) -> _R:
        for name in kwargs:
            if name not in known:
                hint = did_you_mean(name, known)
                raise TypeError(f"{function.__qualname__}() got an unexpected keyword argument {name!r}.{hint}")
        return function(*args, **kwargs)

    return checked
