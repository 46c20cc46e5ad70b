"""The blocks that may make calls after a cancel, and which of them a deploy has taken from a call. No I/O.

A *block* is a `finally`, an `except` that catches a cancellation, or an `async with`. The journal stores each as a
checksum of its calls, followed by their names: "1a2b3c4d refund alert".
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Container


def has_lost_block(then: Collection[str], now: Collection[str], in_source: Container[str], ran: set[str]) -> bool:
    """Return whether a call that had the blocks `then` around it lacks one of them `now`.

    A block counts as edited if another calls one of the same functions. It counts as replaced by a block that calls
    only other functions, unless it is still `in_source`. A `finally` that now ends before the call is not lost if the
    cleanup `ran` one of its functions on the way.
    """
    missing = [block for block in (Counter(then) - Counter(now)).elements() if ran.isdisjoint(_names(block))]
    added = [*(Counter(now) - Counter(then)).elements()]
    old_names = {name for block in missing for name in _names(block)}
    replacements = sum(old_names.isdisjoint(_names(block)) for block in added)
    new_names = Counter(name for block in added for name in _names(block))
    for block in missing:
        if shared := new_names & Counter(_names(block)):
            new_names -= shared
        elif replacements and block not in in_source:
            replacements -= 1
        else:
            return True
    return False


def _names(block: str) -> list[str]:
    return block.split()[1:]
