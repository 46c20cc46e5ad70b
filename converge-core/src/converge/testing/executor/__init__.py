"""Contract tests for executors. Subclass `ExecutorContract` and override one fixture.

```python
class TestMyExecutor(ExecutorContract):
    @pytest.fixture
    def make(self):
        return MyExecutor
```

`make` is called as a runtime calls an executor factory: `make(agent_id, network, task_manager, pool_manager, **more)`.
"""

import pytest

pytest.register_assert_rewrite(f"{__name__}._contract")  # so that a failure shows its values

from converge.testing.executor._contract import ExecutorContract, MakeExecutor  # noqa: E402  # the rewriting has to come first

__all__ = ["ExecutorContract", "MakeExecutor"]
