"""`invite`, `renew` and `revoke` for programs. Every process imports this module, so each loads what it needs."""

from datetime import timedelta
from typing import Literal
lazy from collections.abc import Sequence

lazy from converge.app import App
lazy from converge.guests._host import invitations
lazy from converge.guests._tokens import GuestError

_LONGEST_SEC = 1e9  # 31 years: a larger number is a Unix time


def invite(
    name: str,
    app: App,
    *,
    may: Sequence[Literal["work", "bid", "vote"]] = ("work",),
    does: Sequence[str] = (),
    slots: int = 4,
    rate: int = 100,
    max_bytes: int | None = None,
    valid: float | timedelta = timedelta(days=1),
    expires: float | timedelta = timedelta(days=90),
    replace: bool = False,
) -> str:
    """Return an invitation to the store of `app`. Whoever uses it first is the guest, so send it like a password.

    The guest `may` work, bid or vote, and also gets the tasks of the functions that it `does`. It has `slots` tasks at
    a time, and makes up to `rate` requests a second. The code is `valid` for so long, and the guest's stay `expires`
    after so long, both in seconds or as a timedelta. `replace` ends the invitation that `name` has, and logs what the
    new one drops. `max_bytes` allows large inputs and results, up to that size.

    It waits for the store. Raises `ConvergeError` for an invalid option, a name that is invited already, or a store on
    which no gateway has run.

    `slots` counts the guest's tasks across all its functions. In async code, call this through `asyncio.to_thread`, and
    `renew` and `revoke` too.
    """
    return invitations.invite(
        app.tasks.store,
        name,
        may=may,
        does=does,
        slots=slots,
        rate=rate,
        max_bytes=max_bytes,
        valid_sec=_seconds("valid", valid),
        stay_sec=_seconds("expires", expires),
        replaces=replace,
    )


def renew(
    name: str,
    app: App,
    *,
    may: Sequence[Literal["work", "bid", "vote"]] | None = None,
    does: Sequence[str] | None = None,
    slots: int | None = None,
    rate: int | None = None,
    max_bytes: int | None = None,
    valid: float | timedelta | None = None,
    expires: float | timedelta | None = None,
) -> None:
    """Change the given options of `invite`. The guest keeps its key, its code and all else, and works on.

    Times count from now. Without options, the guest can stay for at least 90 days. It waits for the store. Raises
    `ConvergeError` for an invalid option, and for a guest that is unknown, is revoked, or would still be expired.
    """
    invitations.renew(
        app.tasks.store,
        name,
        may=may,
        does=does,
        slots=slots,
        rate=rate,
        max_bytes=max_bytes,
        valid_sec=None if valid is None else _seconds("valid", valid),
        stay_sec=None if expires is None else _seconds("expires", expires),
    )


def revoke(name: str, app: App, *, reason: str | None = None) -> None:
    """End a guest's access. Its tasks go back; its receipts and its seats stay. `reason` is for the audit trail.

    It waits for the store. Raises `ConvergeError` for an unknown name.
    """
    invitations.revoke(app.tasks.store, name, reason)


def _seconds(option: str, duration: float | timedelta) -> float:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if type(seconds) not in (int, float) or not 0 < seconds < _LONGEST_SEC:
        raise GuestError(
            f"{option} takes seconds or a timedelta from now, above 0 and up to 30 years, not {duration!r}"
        )
    return seconds
