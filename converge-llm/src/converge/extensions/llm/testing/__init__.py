"""Contract tests for agents that work with a model. Subclass `AgentContract`, and say how to build and run yours.

They need pytest and the SQLite store. In a clone:
`pip install ./converge-core ./converge-storage-sqlite './converge-llm[testing]'`.
"""

import pytest

# So that a failure shows its values.
pytest.register_assert_rewrite(*(f"{__name__}.{module}" for module in ("_base", "_processes", "_scenarios", "_scene")))

from converge.extensions.llm.testing._contract import AgentContract  # noqa: E402  # the rewriting has to come first

__all__ = ["AgentContract"]
