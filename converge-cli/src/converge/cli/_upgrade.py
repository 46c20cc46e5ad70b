"""Finds `converge-cli`, the name of this distribution in 0.1, which pip leaves installed beside the new one."""

from __future__ import annotations

from importlib.metadata import distributions
from typing import Final

LEFTOVER: Final = "converge-cli 0.1 is still installed; it is now converge-commands, and both own the converge command"
REPAIR: Final = (
    "in a clone of Converge, run `pip uninstall -y converge-cli && pip install ./converge-core ./converge-cli`"
)


def has_old_distribution() -> bool:
    """Return whether our `converge-cli` is installed. An unrelated project has the same name."""
    return any(each.entry_points.select(value="converge.cli.main:main") for each in distributions(name="converge-cli"))
