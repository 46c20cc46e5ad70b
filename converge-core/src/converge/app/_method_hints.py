"""Say what to write in place of a method that the tasks of other libraries have, such as Celery's `delay`."""

from typing import Final
lazy from collections.abc import Mapping

OF_FUNCTION: Final = {
    "delay": "submit(…)",
    "apply_async": "submit(…), or options(delay=…, priority=…).submit(…)",
    "enqueue": "submit(…)",
    "defer": "submit(…)",
    "defer_async": "submit(…)",
    "send": "submit(…)",
}
OF_HANDLE: Final = {"get": "result(), or await the handle", "revoke": "cancel()"}


def explain_missing(owner: object, name: str, hints: Mapping[str, str]) -> object:
    """Raise the `AttributeError` for the `__getattr__` of `owner`, with a hint if `hints` has `name`."""
    if name in hints:
        raise AttributeError(f"{type(owner).__name__!r} object has no attribute {name!r}. Use {hints[name]}.")
    # Python has dropped its own error, which may have come from inside a property.
    return object.__getattribute__(owner, name)
