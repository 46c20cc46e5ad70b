"""Contract tests for transports. Subclass `TransportContract` and override one fixture.

```python
class TestMyTransport(TransportContract):
    @pytest.fixture
    def medium(self):
        @asynccontextmanager
        async def medium():
            async with MyServer() as server:
                yield Medium(lambda identity: MyTransport(identity.fingerprint, server.uri, identity))
        return medium
```
"""

import pytest

pytest.register_assert_rewrite(f"{__name__}._contract")  # so that a failure shows its values

from converge.testing.transport._contract import Medium, OpenMedium, Party, TransportContract  # noqa: E402  # the rewriting has to come first

__all__ = ["Medium", "OpenMedium", "Party", "TransportContract"]
