"""From a configuration to running agents, for commands and for programs that host agents."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from converge.application._builder import RuntimeBuilder
    from converge.application._importing import import_object
    from converge.application._keys import reserve_identity
    from converge.application._launch import RunCallbacks, run
    from converge.application._project import find_config
    from converge.application._services import RunContext
    from converge.application._store_names import NamedStore, named_store

__all__ = [
    "NamedStore",
    "RunCallbacks",
    "RunContext",
    "RuntimeBuilder",
    "find_config",
    "import_object",
    "named_store",
    "reserve_identity",
    "run",
]

_HOMES = {
    "NamedStore": "_store_names",
    "RunCallbacks": "_launch",
    "RunContext": "_services",
    "RuntimeBuilder": "_builder",
    "find_config": "_project",
    "import_object": "_importing",
    "named_store": "_store_names",
    "reserve_identity": "_keys",
    "run": "_launch",
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import on first use: a program that only submits tasks does not load the runtime."""
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
