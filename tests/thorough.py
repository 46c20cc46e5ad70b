"""How much a test tries. The two tiers try little of what is random or repeated; `make soak` tries all of it."""

import os

THOROUGH = os.environ.get("CONVERGE_TESTS") == "thorough"
MANY_KEYS = 10_500 if THOROUGH else 1100
"""How many keys the store contract reads at once, from a store that takes seconds for more."""
_SHARE = 20


def examples(count: int) -> int:
    """How many of `count` random examples are tried."""
    return count if THOROUGH else max(10, count // _SHARE)
