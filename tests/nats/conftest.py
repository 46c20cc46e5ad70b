"""Real NATS servers. Tests share one, each in a namespace of its own."""

import secrets
from collections.abc import Iterator

import pytest
from local_nats import MISSING, LocalNats, find_program

from converge.network.transport.nats import NatsOptions


@pytest.fixture(scope="session")
def needs_nats() -> None:
    if find_program() is None:
        pytest.skip(MISSING)


@pytest.fixture(scope="module")
def server(needs_nats: None) -> Iterator[LocalNats]:
    with LocalNats() as running:
        yield running


@pytest.fixture
def options(server: LocalNats) -> NatsOptions:
    return NatsOptions(url=server.url, namespace=secrets.token_hex(4))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Leave the contract's tests of floods, processes and most outages to `make soak`."""
    slow = ("reads_nothing", "two_processes", "killed", "in_an_outage")
    for item in items:
        if "::TestNatsTransport::" in item.nodeid and any(words in item.name for words in slow):
            item.add_marker(pytest.mark.soak)
