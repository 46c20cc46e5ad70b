"""Contract tests for agents that work with a model. Subclass `AgentContract`, and say how to build and run yours.

They need pytest and the SQLite store. In a clone:
`pip install ./converge-core ./converge-storage-sqlite './converge-llm[testing]'`.
"""

import pytest

pytest.register_assert_rewrite(f"{__name__}._contract", f"{__name__}._scene")  # so that a failure shows its values

from converge.extensions.llm.testing._contract import AgentContract  # noqa: E402  # the rewriting has to come first

__all__ = ["AgentContract"]
