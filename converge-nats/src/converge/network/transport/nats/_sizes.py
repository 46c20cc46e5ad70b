"""The sizes of the streams in an account that demands one for each (`max_bytes_required`)."""

from __future__ import annotations

from typing import Any

_MAX_TOTAL_BYTES = 512 * 1024 * 1024
_SHARE_OF_ACCOUNT = 1 / 4  # NATS reserves a stream's size, and other namespaces and programs need room too
_SHARE_OF_TOTAL = {"mail": 5 / 8, "read": 2 / 8, "box": 1 / 8}


def size_of(kind: str, account: dict[str, Any], replicas: int) -> int:
    """Return `max_bytes` for the stream of the subjects `kind`. `account` is the answer to `$JS.API.INFO`."""
    tier = account.get("tiers", {}).get(f"R{replicas}", account)
    limits = tier.get("limits", {})  # one that is not above 0 is no limit
    total = _MAX_TOTAL_BYTES
    if (storage := limits.get("max_storage", 0)) > 0:
        total = min(total, storage * _SHARE_OF_ACCOUNT / replicas)
    size = int(total * _SHARE_OF_TOTAL[kind])
    if (per_stream := limits.get("storage_max_stream_bytes", 0)) > 0:
        size = min(size, per_stream)
    return size
