"""Contract tests for stores. Subclass `StoreContract` and override one fixture.

```python
class TestMyStore(StoreContract):
    @pytest.fixture
    def opener(self, tmp_path):
        return functools.partial(MyStore, tmp_path / "s")
```

For a store that does not persist its data, override `store` instead and set `durable = False`.
"""

import pytest

pytest.register_assert_rewrite(f"{__name__}._contract", f"{__name__}._model")  # so that a failure shows its values

from converge.testing.store._contract import StoreContract  # noqa: E402  # the rewriting has to come first

__all__ = ["StoreContract"]
