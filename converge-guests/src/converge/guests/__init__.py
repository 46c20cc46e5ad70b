"""Guests: agents that work, bid and vote over HTTPS, without access to the store.

On the host, a `_stand_in` claims tasks for one guest, and writes an ask for each into the store (`_asks`). Any
`_gateway` signs and delivers the asks, and stores the answers. They share nothing but `_records`, which each process
follows with a `_watch`. `_gateway_process` runs a gateway with its stand-ins, and `_invitations` admits and revokes
guests.

On the guest's side, `_visit` talks to the host over a `_connection`, and `_jobs` gives each ask to an unchanged app.

`_messages` are what both sides sign, `_tokens` signs and checks them, and `_keys` rotates the host's key. `_export`
writes receipts, which `_verify` checks. spec/guest-protocol.md is the contract.
"""

from typing import Any

from converge.guests._invite_api import invite, renew, revoke
lazy from converge.app import App, agent_by_name

__all__ = ["guest", "invite", "renew", "revoke"]


def guest(name: str, app: App | None = None) -> Any:  # noqa: ANN401  # an agent, as in `App.agents`
    """Return the guest `name`, to give it tasks.

    It has the methods of what `App.add` returns. Outside an async task or an agent, pass the host's `app`.
    """
    return agent_by_name(f"guest:{name}", app)
