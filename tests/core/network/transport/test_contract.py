"""The contract of transports, over those of core."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import ClassVar, Literal

import pytest

from converge.testing.transport import Medium, OpenMedium, TransportContract
from tests.core.network.transport.connecting import WAITING, Local, Stored


@pytest.mark.guarantee(
    "A topic message reaches only",
    tests=[
        "test_a_topic_message_reaches_its_subscribers_only",
        "test_each_receiver_has_a_copy_of_its_own_and_so_has_the_sender",
        "test_what_an_agent_that_reads_nothing_does_not_get_is_refused_or_counted",
    ],
)
class TestLocalTransport(TransportContract):
    waiting_messages = WAITING + 50

    @pytest.fixture
    def medium(self) -> OpenMedium:
        @asynccontextmanager
        async def medium() -> AsyncIterator[Medium]:
            local = Local()
            yield Medium(local, local.misdeliver)

        return medium


class StoreTransportContract(TransportContract):
    delivery: ClassVar[Literal["at most once", "at least once"]] = "at least once"
    crosses_processes: ClassVar[bool] = True
    waiting_messages = WAITING + 50
    kind: ClassVar[str]

    @pytest.fixture
    def medium(self, tmp_path: Path) -> OpenMedium:
        @asynccontextmanager
        async def medium() -> AsyncIterator[Medium]:
            stored = Stored(self.kind, tmp_path / "store")
            try:
                yield Medium(stored, stored.misdeliver, stored.inject)
            finally:
                stored.close()

        return medium


@pytest.mark.soak_cases("test_what_an_agent_that_reads_nothing_does_not_get_is_refused_or_counted")
class TestOnSQLite(StoreTransportContract):
    kind = "sqlite"


@pytest.mark.soak
class TestOnFiles(StoreTransportContract):
    kind = "file"


@pytest.mark.soak
class TestInMemory(StoreTransportContract):
    kind = "memory"
    crosses_processes = False
