"""Plugins: drivers chosen by name, found through entry points and built from options.

Only the driver that is asked for is imported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from converge.plugins._errors import (
    PluginAmbiguous,
    PluginBroken,
    PluginError,
    PluginIncompatible,
    PluginOptionsError,
    PluginUnknown,
)
from converge.plugins._features import Feature, RecordKind
from converge.plugins._installed import KINDS, PLUGIN_API, Kind, PluginInfo
from converge.plugins._manager import PluginManager, default_manager
from converge.plugins._options import Secret, plugin_field

if TYPE_CHECKING:
    from converge.plugins._hooks import hookimpl, hookspec
    from converge.plugins._import_check import CheckResult

__all__ = [
    "KINDS",
    "PLUGIN_API",
    "CheckResult",
    "Feature",
    "Kind",
    "PluginAmbiguous",
    "PluginBroken",
    "PluginError",
    "PluginIncompatible",
    "PluginInfo",
    "PluginManager",
    "PluginOptionsError",
    "PluginUnknown",
    "RecordKind",
    "Secret",
    "default_manager",
    "hookimpl",
    "hookspec",
    "plugin_field",
]


def __getattr__(name: str) -> object:
    """Lazily import the names that need pluggy or subprocess, which most users of this package do not need."""
    if name in ("hookimpl", "hookspec"):
        from converge.plugins import _hooks

        return getattr(_hooks, name)
    if name == "CheckResult":
        from converge.plugins._import_check import CheckResult

        return CheckResult
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
