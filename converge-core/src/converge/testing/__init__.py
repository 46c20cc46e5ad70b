"""Contract tests for plugin authors: subclass one and override a fixture to run the suite our own plugins pass.

They need pytest (in a clone, `pip install './converge-core[testing]'`). The contracts of stores, transports, executors,
tools and LLM providers have modules of their own: `from converge.testing.store import StoreContract`. The others are
here.

`converge.testing.simulation` is for authors of agents, and does not need pytest.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from converge.testing._contracts import (
        AdmissionContract,
        AgentContract,
        CommandContract,
        GovernanceContract,
        HandlersContract,
        HooksContract,
        TrustContract,
    )

__all__ = [
    "AdmissionContract",
    "AgentContract",
    "CommandContract",
    "GovernanceContract",
    "HandlersContract",
    "HooksContract",
    "TrustContract",
]


def __getattr__(name: str) -> object:
    """Import the contracts on first use: the child processes of tests import this package and need no pytest."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import importlib

    import pytest

    pytest.register_assert_rewrite(f"{__name__}._contracts")  # so that a failure shows its values
    return getattr(importlib.import_module(f"{__name__}._contracts"), name)
