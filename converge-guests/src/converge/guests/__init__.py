"""Guests: agents that work, bid and vote over HTTPS, without access to the store.

`_host` and `_guest` are the two sides. `_messages` are what both sign, `_tokens` signs and checks them, and `_verify`
checks receipts. spec/guest-protocol.md is the contract.
"""

from typing import Any

from converge.guests._invite_api import invite, renew, revoke
lazy from converge.app import App, agent_by_name

__all__ = ["guest", "invite", "renew", "revoke"]


def guest(name: str, app: App | None = None) -> Any:  # noqa: ANN401  # an agent, as in `App.agents`
    """Return the guest `name`, to give it tasks.

    It has the methods of what `App.add` returns. Outside an async task or an agent, pass the host's `app`.

    `guest("lab").ask("ocr", pages=3)` calls the guest's function `ocr`. If the guest offers an agent and no such
    function, that agent is asked the question "ocr". If that agent is a `Member`, its `work` must return JSON-like
    values.
    """
    return agent_by_name(f"guest:{name}", app)
