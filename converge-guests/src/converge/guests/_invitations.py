"""Inviting, listing and revoking guests."""

from __future__ import annotations

import secrets
import time
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from converge.core.text import did_you_mean
from converge.guests._keys import host_of
from converge.guests._messages import Kind, Name
from converge.guests._records import GUEST, PRESENCE, Guest, Presence, Records
from converge.guests._tokens import GuestError, digest
from converge.inspection import StoreView, Time, current_user
from converge.ops import Operator

if TYPE_CHECKING:
    from collections.abc import Sequence

    from converge.core.store import Store

PATH = "/guests/v1"


def invite(
    store: Store,
    name: str,
    *,
    may: Sequence[Kind] = ("work",),
    does: Sequence[str] = (),
    slots: int = 4,
    rate: int = 100,
    valid_sec: float = 86_400.0,
    stay_sec: float = 90 * 86_400.0,
    replaces: bool = False,
) -> str:
    """Return an invitation that one key can use. Unless it `replaces` them, the name must have no guest."""
    try:
        msgspec.convert(name, Name)
    except msgspec.ValidationError:
        raise GuestError(f"a guest's name has up to 40 lower-case letters, digits, - and _, unlike {name!r}") from None
    if does and "work" not in may:
        raise GuestError("--does names work for the guest, so it needs --may work too")
    if reserved := [function for function in does if not function or function.startswith(("guest:", "seat:"))]:
        raise GuestError(f"--does takes the name of a function or an agent, not {reserved[0]!r}")
    records, code, now = Records(store), secrets.token_urlsafe(24), time.time()
    host = host_of(records)
    times = {"code_until": now + min(valid_sec, stay_sec), "until": now + stay_sec, "invited_at": now}
    scope = [*dict.fromkeys(may)], [*dict.fromkeys(does)], slots, rate
    guest = Guest(name, *scope, code=digest(code), invited_by=current_user(), **times)  # type: ignore[arg-type]  # all are floats

    def add(old: Guest | None) -> Guest:
        if old is not None and old.why_ended() is None and not replaces:
            raise GuestError(f"{name} is invited already. To end that invitation and make a new one, add --replace.")
        return guest

    records.change(GUEST + name, Guest, add)
    store.delete(PRESENCE + name)
    flags = [*(f"--may {kind}" for kind in guest.may), *(f"--does {function}" for function in guest.does)]
    Operator(store).record("invite", " ".join([f"guest {name}", *flags]))
    return f"{host.url}{PATH}#{host.keys[-1]}.{name}.{code}"


def revoke(store: Store, name: str, reason: str | None = None) -> None:
    """End a guest's access. Raises `GuestError` for an unknown name."""
    records = Records(store)

    def end(guest: Guest | None) -> Guest | None:
        if guest is None:
            names = [key.removeprefix(GUEST) for key in store.list(GUEST)]
            raise GuestError(f"no guest is named {name!r}.{did_you_mean(name, names)}")
        return None if guest.revoked_at else replace(guest, revoked_by=current_user(), revoked_at=time.time())

    records.change(GUEST + name, Guest, end)
    Operator(store).record("revoke", f"guest {name}", reason=reason)


def pools_of(store: Store, name: str) -> list[str]:
    """Return the ids of the pools in which a guest has a seat."""
    view = StoreView(store)
    return [pool.id for pool in view.pools() if any(seat["name"] == name for seat in view.describe_members(pool.id))]


def describe(store: Store) -> list[dict[str, Any]]:
    """Return each guest as plain data. Its `state` is invited, connected, away, expired or revoked."""
    records, rows = Records(store), []
    presences = records.under(PRESENCE, Presence)
    for guest in records.under(GUEST, Guest).values():
        presence = presences.get(PRESENCE + guest.name, Presence(0.0, None))
        if guest.why_ended() is not None:
            state = "expired" if guest.revoked_at is None else "revoked"
        elif guest.key is None:
            state = "invited"
        else:
            state = "connected" if presence.is_connected else "away"
        row = msgspec.structs.asdict(guest) | {"state": state, "seen_at": presence.seen_at, "offers": presence.offers}
        rows.append({name: value for name, value in row.items() if name not in ("code", "guest_pass")})
    return rows


def overview(store: Store) -> list[dict[str, str]]:
    """Return each guest for people to read."""

    def when(at: float) -> str:
        return Time(at).text(time.time())

    rows = []
    for guest in describe(store):
        state = guest["state"]
        if state == "revoked":
            state += f" by {guest['revoked_by']} at {when(guest['revoked_at'])}"
        elif state == "away" and guest["seen_at"]:
            state += f" since {when(guest['seen_at'])}"
        lacking = set() if guest["seen_at"] is None else {*guest["does"]}.difference(guest["offers"])
        does = [f"{function} (not offered)" if function in lacking else function for function in guest["does"]]
        row = {"guest": guest["name"], "state": state, "may": ", ".join(guest["may"]), "does": ", ".join(does)}
        row |= {"invited by": guest["invited_by"], "until": time.strftime("%Y-%m-%d", time.localtime(guest["until"]))}
        rows.append(row | {"key": (guest["key"] or "")[:16]})
    return rows
