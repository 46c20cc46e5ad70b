"""What events cost a store that machines share."""

import asyncio

import pytest

from tests.core.app.machines import Cluster, Connection, on_machines


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(Connection, "networked", True)
    return Cluster(tmp_path)


def publisher(app, machine):
    return app.topic("orders", int)


def subscriber(seen, each):
    def define(app, machine):
        @publisher(app, machine).subscribe(each=each)
        async def invoice(order: int) -> None:
            seen.append(order)

    return define


def record_prefixes(monkeypatch, method):
    """Return a list that gets the prefix of each call of this method of the stores."""
    prefixes, call = [], getattr(Connection, method)
    monkeypatch.setattr(Connection, method, lambda *given: prefixes.append(given[-1]) or call(*given))
    return prefixes


@on_machines
async def test_a_publisher_reads_subscriptions_once_a_second_and_misses_none_that_has_started(cluster, monkeypatch):
    seen, listed = [], record_prefixes(monkeypatch, "list")
    async with cluster.client(publisher) as orders:
        for order in range(5):
            await orders.publish(order)
        assert sum(str(prefix).startswith("topic-subscription:") for prefix in listed) == 1
        await cluster.start(subscriber(seen, "deployment"))
        await orders.publish(5)
        await asyncio.sleep(5)
    assert seen == [5]


@on_machines
async def test_a_subscriber_does_not_look_for_tasks_at_each_event(cluster, monkeypatch):
    seen = []
    await cluster.start(subscriber(seen, "machine"))
    async with cluster.client(publisher) as orders:
        read = record_prefixes(monkeypatch, "changes")
        for order in range(20):
            await orders.publish(order)
            await asyncio.sleep(0.02)
    assert len(seen) == 20
    assert read.count("pool:") < 5
