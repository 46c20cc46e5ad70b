"""What agents have spent on models. `spending:<name>` has the totals of all replicas of a name, and never expires."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from converge.core._store.updates import UNREADABLE, scan
from converge.core.errors import OutcomeUnknown
from converge.core.store import update

if TYPE_CHECKING:
    from collections.abc import Mapping

    from converge.core.store import VersionedStore

PREFIX = "spending:"
_COUNTS = ("requests", "input_tokens", "output_tokens", "unpriced")
_log = logging.getLogger(__name__)


class UnsavedSpending:
    """What the agents of one process have spent since its last heartbeat. Thread-safe."""

    def __init__(self) -> None:
        self._by_name = defaultdict[str, Counter[str]](Counter)
        self._lock = threading.Lock()

    def add(self, name: str, amounts: Mapping[str, float]) -> None:
        """Add to the totals of `name` with the next `save`."""
        with self._lock:
            self._by_name[name].update(amounts)

    def save(self, store: VersionedStore) -> None:
        """Add everything to the store. What it does not take is logged, and kept for the next time."""
        with self._lock:
            taken, self._by_name = self._by_name, defaultdict(Counter)
        for name, amounts in taken.items():
            try:
                with suppress(OutcomeUnknown):  # a second write could count them twice
                    update(store, PREFIX + name, partial(_add_to_record, amounts), is_counter=True)
            except Exception as error:  # noqa: BLE001  # a store may raise anything, which must not end the heartbeat
                self.add(name, amounts)
                _log.warning("could not store what %s has spent: %s", name, error)


def _add_to_record(amounts: Mapping[str, float], stored: Any) -> Any:  # noqa: ANN401  # a record
    record = {"since": time.time(), **dict.fromkeys(_COUNTS, 0), "money": 0.0} if stored is None else stored
    return record | {name: record[name] + amount for name, amount in amounts.items()}


def spending_row(key: str, stored: Any) -> dict[str, Any]:  # noqa: ANN401  # a record
    """Return a row of `StoreView.spending`. Raises one of `UNREADABLE` for a damaged record."""
    counts = {name: int(stored[name]) for name in _COUNTS}
    money = float(stored["money"]) if counts["unpriced"] < counts["requests"] else None
    return {"name": key.removeprefix(PREFIX), **counts, "money": money, "since": float(stored["since"])}


def read_spending(store: VersionedStore) -> list[dict[str, Any]]:
    """Return the rows of all names."""
    rows = []
    for key, stored in scan(store, PREFIX):
        with suppress(*UNREADABLE):  # `store check` reports it
            rows.append(spending_row(key, stored))
    return rows
