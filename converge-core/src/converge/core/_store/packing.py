"""Marking writes whose values need no check. Checking a task's record takes eight times as long as packing it."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from converge.core.store import Write  # named in the base class below

__all__ = ["CheckedWrites"]


class CheckedWrites(list["Write"]):
    """Writes whose strings, lists and dicts have all been checked as plain data, or have come from a store."""
