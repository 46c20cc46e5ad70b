"""The grant that a command or an HTTP request gives to the tasks that it submits."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final, TypedDict

from converge.core._grants.chain import GRANTS, new_grant
from converge.core._grants.limits import plain_may
from converge.core.plain import check_text

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from converge.core.plain import Plain

_LONGEST_SEC: Final = 1e9  # 31 years: a larger number is a Unix time


class GrantArguments(TypedDict, total=False):
    """As the options of a call in an app, but `expires` is always in seconds."""

    user: str
    may: Collection[str] | Mapping[str, Mapping[str, object]]
    expires: float


def grant_constraint(to: str, given: GrantArguments) -> dict[str, Plain]:
    """Return the constraint for a task of `to` that is submitted now, if any. Raises `TypeError` or `ValueError`."""
    if not given:
        return {}
    for name, value in given.items():
        if name not in GrantArguments.__annotations__:
            raise TypeError(f"unexpected keyword argument {name!r}")
        if value is None:  # as after a login or a lookup that has failed, which must not lift a limit
            raise TypeError(f"{name} cannot be null; for a task without it, leave it out")
    now = time.time()
    user = _checked_user(given["user"]) if "user" in given else None
    may = plain_may(given["may"]) if "may" in given else None
    until = now + _checked_seconds(given["expires"]) if "expires" in given else None
    return {GRANTS: [*new_grant(to, user=user, may=may, until=until, now=now)]}


def _checked_user(user: str) -> str:
    if user == "":
        raise ValueError("the user is empty; give the user's id, or leave it out for a task that works for no user")
    check_text(user, "the user")
    if "\N{REPLACEMENT CHARACTER}" in user:  # it stands for any invalid byte of a URL, so two users could become one
        raise ValueError(f"the user {user!r:.80} is not valid UTF-8; encode the id as UTF-8")
    return user


def _checked_seconds(expires: float) -> float:
    is_number = type(expires) in (int, float)
    if not (is_number and expires > 0):  # so that nan is refused too
        raise ValueError(f"expires must be a number of seconds above 0, such as 3600, not {expires!r:.80}")
    if expires >= _LONGEST_SEC:
        raise ValueError("expires counts from now, and this is over 30 years away; give seconds, not a Unix time")
    return expires
