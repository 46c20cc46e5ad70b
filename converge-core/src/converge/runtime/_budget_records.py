"""The records of what tasks have spent, for code that runs in a task and holds no store."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from converge.core.errors import VersionConflict
from converge.core.store import versioned

if TYPE_CHECKING:
    from collections.abc import Callable

    from converge.core.plain import Plain
    from converge.core.store import Store

__all__ = ["access", "through_runtime"]

through_runtime: ContextVar[Callable[..., Any] | None] = ContextVar("converge_budget_access", default=None)
"""In a worker process: calls `access` on the store of its runtime."""


def access(store: Store, task_id: str, value: Plain = None, version: int | None = None) -> Any:  # noqa: ANN401  # plain data
    """Return the value and version of a record or, given both, whether a compare-and-set has succeeded."""
    store, key = versioned(store), f"budget:{task_id}"
    if version is None:
        return store.get_versioned(key) or (None, 0)
    try:
        store.compare_and_set(key, value, version)
    except VersionConflict:
        return False
    return True
