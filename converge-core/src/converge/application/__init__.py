"""From a configuration to running agents, for commands and for programs that host agents."""

from __future__ import annotations

from typing import TYPE_CHECKING

from converge.core._imports import on_first_use

if TYPE_CHECKING:
    from converge.application._builder import RuntimeBuilder
    from converge.application._import_app import import_app
    from converge.application._keys import reserve_identity
    from converge.application._project import find_config
    from converge.application._services import RunContext
    from converge.application._store_names import NamedStore, named_store
    from converge.application._supervisor.launch import RunCallbacks, run
    from converge.application._user_imports import import_object

__all__ = [
    "NamedStore",
    "RunCallbacks",
    "RunContext",
    "RuntimeBuilder",
    "find_config",
    "import_app",
    "import_object",
    "named_store",
    "reserve_identity",
    "run",
]

if not TYPE_CHECKING:  # a program that only submits tasks does not load the runtime
    __getattr__ = on_first_use(
        __name__,
        {
            "NamedStore": "converge.application._store_names",
            "RunCallbacks": "converge.application._supervisor.launch",
            "RunContext": "converge.application._services",
            "RuntimeBuilder": "converge.application._builder",
            "find_config": "converge.application._project",
            "import_app": "converge.application._import_app",
            "import_object": "converge.application._user_imports",
            "named_store": "converge.application._store_names",
            "reserve_identity": "converge.application._keys",
            "run": "converge.application._supervisor.launch",
        },
    )
