"""Refuses a user's budget whose record retention could delete within a period, which would reset that budget."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from converge.core._user_budgets import is_user_budget, period_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from converge.core.store import Store

RETENTION_TIMES: Final = "retention:times"
"""The record in which a run keeps its `[retention]`, for all processes."""
DEFAULT_BUDGETS_SEC: Final = 30 * 86_400.0


class BudgetPeriods:
    """The periods that the retention of one store allows. Thread-safe."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._longest_allowed = 0.0  # of the periods so far, so that the next message needs no read

    def check(self, budget_ids: Iterable[str]) -> None:
        """Raise `ValueError` if one of these budgets has too long a period. May block."""
        for period_sec in map(period_of, filter(is_user_budget, budget_ids)):
            if period_sec <= self._longest_allowed:
                continue
            kept_sec = self._read_budgets_sec()
            if period_sec > kept_sec:
                raise ValueError(
                    f"a user's budget has per = {period_sec:.0f}, but the store keeps a budget for only {kept_sec:.0f} "
                    "s; shorten per, or raise [retention] budgets_sec and restart the run"
                )
            self._longest_allowed = period_sec

    def _read_budgets_sec(self) -> float:
        match self._store.get(RETENTION_TIMES):
            case {"budgets_sec": int() | float() as seconds}:
                return seconds
        return DEFAULT_BUDGETS_SEC
