"""The index by which discovery finds descriptors without reading them all. Plain data, so a migration can use it.

An agent is listed under each of its terms: `agent-listing:<term>:<agent>` holds its id. Both parts are digests,
since names and ids may be as long as a key. An entry is written with each write of the descriptor. It is only a hint:
readers check the descriptor itself.
"""

import hashlib
from typing import Any, Final
lazy from collections.abc import Mapping

LISTINGS_FORMAT: Final = 3
"""From this format on, every descriptor of a store is listed."""

CAPABILITY = "capability"
NAMESPACE = "namespace"
NODE = "node"
LEASE = "lease"


def listing(kind: str, name: str = "") -> str:
    """Return the prefix of the entries for one term."""
    return f"agent-listing:{_digest(f'{kind} {name}')}:"


def entries(fields: Mapping[str, Any], lifetime: int | str | None) -> set[str]:
    """Return the keys for a descriptor's `to_dict`. Those for its `lifetime` serve to delete it when that is over."""
    listings = [listing(CAPABILITY, each["name"]) for each in fields.get("capabilities", ())]
    listings += [listing(NAMESPACE, each["namespace"]) for each in fields.get("topics", ())]
    if lifetime is not None:
        listings.append(listing(NODE, lifetime) if isinstance(lifetime, str) else listing(LEASE))
    return {prefix + _digest(fields["id"]) for prefix in listings}


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:24]
