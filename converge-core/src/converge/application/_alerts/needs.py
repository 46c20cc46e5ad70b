"""The needs that follow from `[alerts]`. A view has no config, so it learns of them from the records of the leases."""

from typing import Final
lazy from collections.abc import Iterator

from converge.application._alerts.leader_lease import LEASE_PREFIX, LeaseRecord
from converge.coordination._usage.reader import money_last_hour
from converge.core._store.updates import scan
from converge.inspection._costs import costliest_open_task
from converge.inspection._need import Need, page, safe_name
lazy from converge.inspection import StoreView

UNSENT: Final = "alerts"
"""The kind of the need for a receiver that takes no notices. It is shown, and not sent."""
_OUTLASTS_LEASE_SEC: Final = 600.0  # so that a restart resolves nothing, and a setting that was removed ends


def own_needs(view: StoreView) -> Iterator[Need]:
    """Yield the agents that spend too much, and the receivers that fail."""
    for key, stored in scan(view.store, LEASE_PREFIX):
        lease = LeaseRecord.of(stored)
        if view.now > lease.until + _OUTLASTS_LEASE_SEC:
            continue
        if lease.money_per_hour is not None:
            yield from _spending_needs(view, lease.money_per_hour)
        if lease.failing is not None:
            text = f"Notices do not reach {lease.failing}; `converge alerts test` says why."
            yield Need(kind=UNSENT, id=key.removeprefix(LEASE_PREFIX), text=text)


def _spending_needs(view: StoreView, limit: float) -> Iterator[Need]:
    for name, money in money_last_hour(view.store, view.now).items():
        if money > limit:
            task_id = costliest_open_task(view, name)
            link = page("agent", name=name) if task_id is None else page("task", id=task_id)
            text = f"{safe_name(name)} has spent {money:,.2f} in the last hour; money_per_hour is {limit:g}."
            yield Need(kind="spending", id=name, text=text, link=link)
