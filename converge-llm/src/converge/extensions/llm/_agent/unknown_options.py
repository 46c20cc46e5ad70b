"""Say which option was meant when a constructor gets a keyword that it does not have."""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, ParamSpec

from converge.core.text import did_you_mean
from converge.extensions.llm._signatures import signature_of

if TYPE_CHECKING:
    from collections.abc import Callable

_P = ParamSpec("_P")


def suggest_options(init: Callable[_P, None]) -> Callable[_P, None]:
    """Wrap an `__init__`. With `**options` instead, `app.add` would pass it the keys of its entry, such as `count`."""
    known = signature_of(init).parameters

    @wraps(init)
    def checked_init(*args: _P.args, **kwargs: _P.kwargs) -> None:
        for name in kwargs:
            if name not in known:
                hint = did_you_mean(name, known)
                raise TypeError(f"{init.__qualname__}() got an unexpected keyword argument {name!r}.{hint}")
        init(*args, **kwargs)

    return checked_init
