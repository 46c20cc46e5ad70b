"""Conditional writes of many coroutines in one commit: pages of streams and journals."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from converge.core._batcher import Batcher, in_halves

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from converge.core.store import VersionedStore, Write


def shared_writes(store: VersionedStore, run: Callable[..., Awaitable[Any]]) -> Batcher[Write, int | None]:
    """Return a batcher whose result for each write is its new version, or None after a conflict."""
    return Batcher(partial(write_each, store), run)


def write_each(store: VersionedStore, writes: list[Write]) -> list[int | Exception | None]:
    """Like `compare_and_set_many`, but a write that the store refuses fails alone. An outage is raised."""
    return in_halves(store.compare_and_set_many, writes)
