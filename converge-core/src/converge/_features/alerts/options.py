"""The table `[alerts]`."""

import math
from urllib.parse import urlsplit

from attrs import Attribute, field, frozen, validators

from converge.plugins import Secret


def _check_url(_options: object, attribute: "Attribute[object]", value: object) -> None:
    """No error quotes the URL, which is the password of a webhook."""
    if value is None:
        return
    text = value.reveal() if isinstance(value, Secret) else str(value)
    url = urlsplit(text)
    if url.scheme not in ("http", "https") or not url.hostname or len(text.split()) != 1:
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
