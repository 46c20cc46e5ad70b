"""Where the store keeps the times of retention."""

from typing import Final

RETENTION_TIMES: Final = "retention:times"
"""The record in which a run keeps its `[retention]`, for all processes."""
