"""`[alerts]`: telling people of each need, and of its end.

- `receivers` are the webhook of the table and the functions of `App.on_need`.
- `service` runs in each worker process, and `leader_lease` chooses the one that acts.
- `delivery_state` decides which notices a receiver is owed, and `sender` stores and sends them.
- `needs` has the needs that follow from the table, and `trial_notice` is `converge alerts test`.

A notice is no task: it has to arrive when the queue is paused or stuck.
"""

import math
from typing import Any
from urllib.parse import urlsplit
lazy from collections.abc import Iterable
lazy from contextlib import AbstractAsyncContextManager

from attrs import Attribute, field, frozen, validators

from converge.plugins import Feature, RecordKind, Secret
lazy from converge.application._alerts.needs import own_needs
lazy from converge.application._alerts.service import serve
lazy from converge.application._services import RunContext
lazy from converge.inspection import Need, StoreView


def _check_url(_options: object, attribute: Attribute[Any], value: Secret | str | None) -> None:
    """No error quotes the URL, which is the password of a webhook."""
    if value is None:
        return
    text = value.reveal() if isinstance(value, Secret) else value
    url = urlsplit(text)
    is_http = url.scheme in ("http", "https")
    if not is_http or not url.hostname:
        raise ValueError(f"{attribute.name} must be a URL that begins with https:// or http://")
    if url.username is not None:
        raise ValueError(f"{attribute.name} cannot have a user or a password before its host; leave them out")
    if attribute.name == "dashboard" and (url.query or url.fragment):
        raise ValueError("dashboard must end before any ? or #, since each notice would show its key")


@frozen(kw_only=True)
class Options:
    """Tells people what needs them.

    `webhook` gets each notice, with a link that begins with `dashboard`. An agent that has spent over `money_per_hour`
    in the last hour is a need. `heartbeat_url` is called while workers run. One process looks for needs every
    `interval_sec`, and holds back those that a deploy can cause until they have lasted for `settle_sec`.

    Both URLs are secrets. `dashboard` is its address without the key; without it, a notice has no link.
    `money_per_hour` is in the unit of your prices, and stops nothing. `settle_sec` applies to the kinds `stuck`,
    `agent`, `schedule` and `transport`.
    """

    webhook: Secret | None = field(default=None, validator=_check_url)
    dashboard: str | None = field(default=None, validator=_check_url)
    money_per_hour: float | None = field(default=None, validator=validators.optional(validators.ge(0)))
    heartbeat_url: Secret | None = field(default=None, validator=_check_url)
    interval_sec: float = field(default=15.0, validator=[validators.gt(0), validators.lt(math.inf)])
    settle_sec: float = field(default=120.0, validator=validators.ge(0))

    def url_of(self, link: str) -> str:
        """Return the URL of a page of the dashboard, or "" if its address is not known."""
        return "" if self.dashboard is None else f"{self.dashboard.rstrip('/')}/{link}"


def _serve(run: RunContext, options: Options) -> AbstractAsyncContextManager[None]:
    return serve(run, options)


def _needs(view: StoreView) -> Iterable[Need]:
    return own_needs(view)


feature = Feature(
    records=[
        RecordKind("alert:", "converge.application._alerts.delivery_state:DeliveryState"),
        RecordKind("alert-turn:", "converge.application._alerts.leader_lease:LeaseRecord"),
    ],
    service=_serve,
    options=Options,
    needs=_needs,
)
