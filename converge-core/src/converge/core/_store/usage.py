"""Tells a store that a run or a wait is using it, also between its operations.

The SQLite store asks for this: it leaves its file to Python's `sqlite3` only while nothing uses it.
"""

lazy from collections.abc import Callable


def begin_use(store: object) -> Callable[[], None]:
    """Count `store` as in use until the returned function is called."""
    begin: Callable[[], Callable[[], None]] | None = getattr(store, "_begin_use", None)
    return _do_nothing if begin is None else begin()


def _do_nothing() -> None:
    pass
