"""The chart of money on Now, with the agents that spend it."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from converge.dashboard._charts import DAY_SEC, HOUR_SEC, step_path
from converge.inspection import Activity

if TYPE_CHECKING:
    from converge.inspection import StoreView


class Money(NamedTuple):
    """`top` is the money per hour at the upper edge. `last_hour` has the money of each agent, the most first."""

    path: str
    top: float
    last_hour: dict[str, float]


def money_chart(view: StoreView, *, is_day: bool) -> Money | None:
    """Return the argument of the macro `money_card`, or None if nothing was spent in the time of the chart."""
    activity = Activity(view)
    rates = {point["at"]: point["money_per_hour"] for point in activity.money_chart(last_hour=not is_day)}
    if not any(rates.values()):
        return None
    path, top = step_path(rates, view.now, DAY_SEC if is_day else HOUR_SEC)
    return Money(path, top, activity.money_last_hour())
