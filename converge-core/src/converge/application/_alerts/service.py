"""The jobs of `[alerts]` in one process. Each has its own lease, as programs on one store may differ in them."""

import logging
from contextlib import asynccontextmanager
from functools import partial
lazy from collections.abc import AsyncIterator

from converge.application._alerts.leader_lease import LeaderLease
from converge.application._alerts.receivers import receivers_of, request
from converge.application._alerts.sender import Sender
from converge.core._lineage import digest
from converge.core._user_code import call_in_thread
from converge.core.store import versioned
lazy from converge.application._alerts import Options
lazy from converge.application._services import RunContext
lazy from converge.plugins import Secret

_log = logging.getLogger("converge.alerts")


@asynccontextmanager
async def serve(run: RunContext, options: Options) -> AsyncIterator[None]:
    """Run the jobs that `options` and the programs of the run ask for."""
    store = versioned(run.store)
    interval = options.interval_sec
    receivers = receivers_of(run._config, options)
    if options.money_per_hour is not None:
        run.every(interval, partial(LeaderLease(store, "limit", interval).take, money_per_hour=options.money_per_hour))
    if options.heartbeat_url is not None:
        lease = LeaderLease(store, digest("heartbeat", options.heartbeat_url.reveal()), interval)
        run.every(interval, partial(_beat, lease, options.heartbeat_url))
    elif not receivers and options.money_per_hour is None:
        _log.warning("[alerts] sends nothing from this run; give it a webhook, or write a function with @app.on_need")
    for receiver in receivers:
        run.every(interval, Sender(store, receiver, options).look)
    yield


async def _beat(lease: LeaderLease, url: Secret) -> None:
    """Taking the lease is a write, so the heartbeat also stops when the store is down."""
    if not await call_in_thread("converge-alerts", lease.take):
        return
    try:
        await request(url)
    except ConnectionError as error:
        raise ConnectionError(f"heartbeat_url: {error}") from None
