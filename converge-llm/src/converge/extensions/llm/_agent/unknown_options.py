"""Say which option was meant when a function gets a keyword that it does not have."""

from functools import wraps
lazy from collections.abc import Callable

from converge.core.text import did_you_mean
from converge.extensions.llm._signatures import signature_of


def suggest_options[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Wrap a function. If an `__init__` had `**options` instead, `app.add` would pass it keys such as `count`."""
    known = signature_of(function).parameters

    @wraps(function)
    def checked(*args: P.args, **kwargs: P.kwargs) -> R:
        for name in kwargs:
            if name not in known:
                hint = did_you_mean(name, known)
                raise TypeError(f"{function.__qualname__}() got an unexpected keyword argument {name!r}.{hint}")
        return function(*args, **kwargs)

    return checked
