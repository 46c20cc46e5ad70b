"""A guest's pass after a renewal. Whoever renews may not have the host's key, so a gateway signs the new terms."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

from converge.guests._messages import Pass
from converge.guests._tokens import open_token

if TYPE_CHECKING:
    from converge.guests._records import Guest
    from converge.guests._tokens import Signer


def current_pass(guest: Guest, signer: Signer) -> str:
    """Return the pass of a guest that has joined: that of its first join, unless its terms have changed since."""
    assert guest.key is not None and guest.guest_pass is not None  # noqa: PT018  # the first join sets both
    terms = Pass(guest.name, guest.key, guest.may, guest.does, guest.slots, guest.until)
    return guest.guest_pass if _terms_in(guest.guest_pass) == terms else signer.sign("pass", terms)


@lru_cache(1024)  # or each answer would cost one more check of a signature
def _terms_in(guest_pass: str) -> Pass:
    terms: Pass = open_token(guest_pass, "pass", Pass).said
    return terms
