"""The store contract on a real server."""

from collections.abc import Callable
from contextlib import asynccontextmanager
from functools import partial

import pytest

from converge.core.store import Store
from converge.extensions.storage.postgres import PostgresStore
from converge.network.transport.store import StoreTransport
from converge.testing.store import StoreContract
from converge.testing.store._contract import StoreFixtures
from converge.testing.transport import Medium, TransportContract
from converge.testing.transport._contract import TransportFixtures
from tests.core.network.transport.connecting import WAITING
from tests.thorough import MANY_KEYS, THOROUGH, examples


class TestPostgresStore(StoreContract):
    random_histories = examples(30)
    processes = 4 if THOROUGH else 2
    kills = 12 if THOROUGH else 3
    many_keys = MANY_KEYS

    @pytest.fixture
    def opener(self, url: str) -> Callable[[], Store]:
        return partial(PostgresStore, url)

    @pytest.fixture
    def forgetful_store(self, url, monkeypatch):
        monkeypatch.setattr(PostgresStore, "remembered_writes", 100)
        with PostgresStore(url) as store:
            yield store


@pytest.fixture
def proxied(url, proxy):
    with PostgresStore(proxy.through(url), timeout_sec=1) as store:
        yield store


class TestPostgresStoreInAnOutage(StoreFixtures):
    test_errors = StoreContract.test_an_outage_raises_store_unavailable_or_outcome_unknown
    test_recovery = StoreContract.test_after_an_outage_the_feed_and_the_notices_go_on

    @pytest.fixture
    def store(self, proxied):
        return proxied

    @pytest.fixture
    def store_outage(self, proxy):
        return proxy.outage


@pytest.mark.soak
class TestStoreTransport(TransportContract):
    delivery = "at least once"
    waiting_messages = WAITING + 50

    @pytest.fixture
    def medium(self, url):
        @asynccontextmanager
        async def medium():
            with PostgresStore(url) as store:
                yield Medium(lambda identity: StoreTransport(identity.fingerprint, store, maxsize=WAITING))

        return medium


@pytest.mark.soak
class TestStoreTransportInAnOutage(TransportFixtures):
    delivery = "at least once"
    blocked_sec = 1.5  # longer than the timeout of the store

    test_recovery = TransportContract.test_after_an_outage_it_reconnects_and_restores_its_subscriptions
    test_errors = TransportContract.test_in_an_outage_a_message_is_refused_counted_or_delivered_later
    test_stop = TransportContract.test_a_stop_in_an_outage_leaves_nothing_running

    @pytest.fixture
    def medium(self, proxied, proxy):
        @asynccontextmanager
        async def outage():
            with proxy.outage():
                yield

        @asynccontextmanager
        async def medium():
            yield Medium(lambda identity: StoreTransport(identity.fingerprint, proxied), outage=outage)

        return medium
