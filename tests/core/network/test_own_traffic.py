"""A process reads what it asks for, and nothing of the other processes' agents."""

import pytest
from attrs import evolve

from converge.core._store.format import lower_format, migrate
from converge.core.errors import StoreError
from converge.core.identity import Identity
from converge.core.topic import Topic
from converge.extensions.storage.memory import MemoryStore
from converge.network.discovery import AgentDescriptor, DiscoveryQuery, DiscoveryService
from converge.network.nodes import AgentStatus, NodeDirectory, NodeRecord
from tests.core.network.discovery_clock import ManualClock

pytestmark = pytest.mark.quick

NODE = NodeRecord("here", "host", 1, 1.0, "1", (AgentStatus("a", "a", "Clerk"),))


class Watched(MemoryStore):
    """Notes the keys whose values are read."""

    def __init__(self):
        super().__init__()
        self.read, self.is_failing = [], False

    def get_many(self, keys):
        if self.is_failing:
            raise StoreError("away")
        self.read += (found := super().get_many(keys))
        return found

    def versions_of(self, keys):
        return {key: found[1] for key in keys if (found := self.get_versioned(key))}

    def changes(self, cursor=None, prefix=""):
        cursor, changes = super().changes(cursor, prefix)
        self.read += [change.key for change in changes]
        return cursor, changes

    def descriptors_read(self):
        read, self.read = self.read, []
        return sorted(key.removeprefix("agent:") for key in read if key.startswith("agent:"))


@pytest.fixture
def store():
    migrate(store := Watched())
    there = DiscoveryService(store)
    for name in "abc":
        there.register(AgentDescriptor(name, [Topic(f"of {name}")], [name, "any"]))
    store.read.clear()
    return store


def found(service, **query):
    return [each.id for each in service.query(DiscoveryQuery(**query), refresh_from_store=True)]


def test_a_query_reads_only_the_descriptors_that_may_match_and_only_once(store):
    service = DiscoveryService(store)
    assert found(service, capabilities=["b"]) == store.descriptors_read() == ["b"]
    assert found(service, topics=[Topic("of a"), Topic("of c")]) == store.descriptors_read() == ["a", "c"]
    DiscoveryService(store).register(AgentDescriptor("d", capabilities=["d"]))
    assert (found(service, capabilities=["b"]), store.read) == (["b"], [])
    assert service.get("d", refresh_from_store=True).id == "d"
    assert store.descriptors_read() == ["d"]


def test_a_query_follows_agents_that_change_and_leave(store):
    here, there = DiscoveryService(store), DiscoveryService(store)
    assert found(here, capabilities=["any"]) == ["a", "b", "c"]
    there.register(AgentDescriptor("a", capabilities=["other"]))
    there.register(changed := AgentDescriptor("b", capabilities=["any", "more"]))
    there.unregister("c")
    store.is_failing = True
    with pytest.raises(StoreError):
        found(here, capabilities=["any"])
    store.is_failing = False
    assert here.query(DiscoveryQuery(capabilities=["any"]), refresh_from_store=True) == [changed]
    there.unregister("a")
    there.unregister("b")
    assert store.list("agent-listing:") == []


def test_a_refresh_for_some_agents_also_counts_for_the_others(store):
    service = DiscoveryService(store)
    assert found(service, capabilities=["a"]) == ["a"]
    assert service.get("b") is not None
    assert len(service.query(DiscoveryQuery())) == 3


def test_the_descriptors_of_an_older_store_are_found_before_and_after_its_migration(store):
    identity = Identity.generate()
    DiscoveryService(store).register(AgentDescriptor(identity.fingerprint, capabilities=["any"]), identity=identity)
    store.delete_many(store.list("agent-listing:"))
    store.put("agent:junk", "x")
    lower_format(store, 2)
    before = found(DiscoveryService(store), capabilities=["any"])
    migrate(store)
    assert found(DiscoveryService(store), capabilities=["any"]) == before == sorted([*"abc", identity.fingerprint])


def test_a_heartbeat_reads_no_other_process_and_writes_its_agents_only_when_they_change(store):
    here, there = DiscoveryService(store), NodeDirectory(store)
    here.nodes.write(NODE)
    here.register(AgentDescriptor("own"), node_id="here")
    written = store.versions_of(["node-roster:here"])
    there.write(evolve(NODE, id="there"))
    store.read.clear()
    here.nodes.write(NODE)
    here.restore("here")
    assert (store.read, store.versions_of(["node-roster:here"])) == ([], written)
    store.delete("node-roster:here")
    here.nodes.write(NODE)
    assert [node.agents for node in there.nodes()] == [NODE.agents, NODE.agents]
    here.nodes.write(evolve(NODE, agents=()))
    assert there.nodes()[0].agents == ()


def test_each_of_many_records_is_restored_in_turn(store):
    service = DiscoveryService(store)
    service.nodes.write(NODE)
    for number in range(40):
        service.register(AgentDescriptor(f"own {number}", capabilities=["own"]), node_id="here")
    store.delete("agent:own 39")
    for _ in range(3):
        service.restore("here")
    assert len(found(DiscoveryService(store), capabilities=["own"])) == 40


def test_a_process_whose_clock_is_ahead_sees_the_others_after_a_long_time_without_a_read(store):
    clock, their_clock = ManualClock(), ManualClock()
    here, there = NodeDirectory(store, clock), NodeDirectory(store, their_clock)
    clock.step(3600)
    for _ in range(10):
        here.write(NODE)
        there.write(evolve(NODE, id="there"))
        clock.advance(20)
        their_clock.advance(20)
    assert here.is_alive("there")
