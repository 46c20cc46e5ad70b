"""Where money and time go: the figures by which a person finds a task."""

from __future__ import annotations

from typing import TYPE_CHECKING

from converge.observability._spending import money_last_hour

if TYPE_CHECKING:
    from converge.inspection._view import StoreView


class Activity:
    """Measures the work in the store of `view`, as of its last refresh. For one thread at a time."""

    def __init__(self, view: StoreView) -> None:
        self._view = view

    def money_last_hour(self) -> dict[str, float]:
        """Return what each agent has spent in the last hour, by name, the largest amount first."""
        return money_last_hour(self._view.store, self._view.now)
