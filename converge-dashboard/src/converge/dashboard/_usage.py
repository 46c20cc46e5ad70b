"""What the Usage page shows: the model calls of one month, by day and by tenant, user, agent or model.

A month is read at most every 10 seconds, and only while the page is open.
"""

import threading
import time
from collections import defaultdict
from datetime import date, timedelta
from operator import itemgetter
from typing import Any, Final, NamedTuple
lazy from collections.abc import Mapping, Sequence

from converge.core.plain import check_text
from converge.core.text import parse_month
from converge.dashboard._charts import round_up
from converge.inspection import StoreView
lazy from converge.core.store import Store

_GROUPS: Final = ("tenant", "user", "agent", "model")
_AMOUNTS: Final = ("requests", "input_tokens", "output_tokens", "unpriced", "money")
_FRESH_SEC: Final = 10
_REST_FACTOR: Final = 20  # an open page reads for at most a twentieth of the time
_Row = dict[str, Any]


class UsageReading(NamedTuple):
    """The arguments of the macro `usage`, and the monotonic time until which all browsers share them."""

    context: dict[str, Any]
    fresh_until: float


class UsageReadings:
    """Reads a month only for a browser that shows it, and not again at each change of the store. Thread-safe."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._readings: dict[tuple[str, str, str | None], UsageReading] = {}
        self._lock = threading.Lock()

    def get(self, query: Mapping[str, str]) -> UsageReading | ValueError:
        """Return the reading that the query of a page asks for, or what is wrong with the query."""
        this_month = time.strftime("%Y-%m", time.gmtime())
        month = query.get("month") or this_month
        group = query.get("by") or _GROUPS[0]
        tenant = query.get("tenant") or None
        if group not in _GROUPS:
            return ValueError(f"group by one of {', '.join(_GROUPS)}, not {group!r:.60}")
        try:
            first, end = parse_month(month)
            if tenant is not None:
                check_text(tenant, "the tenant")
        except ValueError as error:
            return error

        with self._lock:
            began = time.monotonic()
            self._readings = {key: kept for key, kept in self._readings.items() if kept.fresh_until > began}
            if (month, group, tenant) not in self._readings:
                rows = StoreView(self._store).usage(by=["day", group], since=first, until=end, tenant=tenant)
                context = {"month": month, "by": group, "tenant": tenant, "groups": _GROUPS, "first": first}
                context |= {"earlier": f"{first - timedelta(days=1):%Y-%m}"}
                context |= {"later": f"{end:%Y-%m}" if month < this_month else None}
                context |= _summarize(rows, group, first, end)
                ended = time.monotonic()
                rest_sec = max(_FRESH_SEC, _REST_FACTOR * (ended - began))
                self._readings[month, group, tenant] = UsageReading(context, ended + rest_sec)
            return self._readings[month, group, tenant]


def _summarize(rows: Sequence[_Row], group: str, first: date, end: date) -> dict[str, Any]:
    """Return the total, the rows of the table with the costliest first, and the chart."""
    total = _add_up(rows)
    by_name = _add_up_by(rows, group)
    by_day = _add_up_by(rows, "day")
    dates = [first + timedelta(days=number) for number in range((end - first).days)]
    # Without any price, a chart of money would say that the month was free.
    measure = "money" if total["money"] else "requests"
    return {
        "total": total,
        "rows": sorted(by_name.items(), key=lambda named: (-named[1]["money"], -named[1]["requests"])),
        "days": [(day, by_day.get(day.isoformat())) for day in dates],
        "measure": measure,
        "top": round_up(max((amounts[measure] for amounts in by_day.values()), default=0)),
    }


def _add_up_by(rows: Sequence[_Row], label: str) -> dict[str | None, _Row]:
    grouped = defaultdict(list)
    for row in rows:
        grouped[row[label]].append(row)
    return {value: _add_up(group) for value, group in grouped.items()}


def _add_up(rows: Sequence[_Row]) -> _Row:
    return {name: sum(map(itemgetter(name), rows)) for name in _AMOUNTS}
