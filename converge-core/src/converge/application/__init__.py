"""From a configuration to running agents, for commands and for programs that host agents."""

lazy from converge.application._builder import RuntimeBuilder
lazy from converge.application._import_app import import_app
lazy from converge.application._keys import reserve_identity
lazy from converge.application._project import find_config
lazy from converge.application._services import RunContext
lazy from converge.application._store_names import NamedStore, named_store
lazy from converge.application._supervisor.launch import RunCallbacks, run
lazy from converge.application._user_imports import import_object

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
