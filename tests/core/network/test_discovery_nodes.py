"""Agents that are registered for a node are there while its heart beats."""

from collections.abc import Callable

import pytest

from converge.core._store.format import migrate
from converge.core.identity import Identity
from converge.extensions.storage.memory import MemoryStore
from converge.network.discovery import AgentDescriptor, DiscoveryService
from converge.network.nodes import NodeRecord
from tests.core.network.discovery_clock import EVERYBODY, ManualClock, listed

pytestmark = pytest.mark.quick

ALICE, BOB = Identity.generate(), Identity.generate()
IDS = sorted([ALICE.fingerprint, BOB.fingerprint])
TTL_SEC = 10.0


class Process:
    """A node with its agents, as the runtime keeps them."""

    def __init__(self, store: MemoryStore, clock: ManualClock, node_id: str) -> None:
        self.node_id = node_id
        self.discovery = DiscoveryService(store, clock=clock)
        self.beat()

    def beat(self) -> None:
        assert self.discovery.nodes is not None
        self.discovery.nodes.write(NodeRecord(self.node_id, "host", 1, 1.0, "1", ttl_sec=TTL_SEC))
        self.discovery.restore(self.node_id)

    def register(self, *identities: Identity, capability: str = "x") -> None:
        for identity in identities:
            descriptor = AgentDescriptor(identity.fingerprint, capabilities=[capability])
            self.discovery.register(descriptor, identity=identity, node_id=self.node_id)


class World:
    def __init__(self, store: MemoryStore | None = None, clock: ManualClock | None = None) -> None:
        self.clock, self.store = clock or ManualClock(), store or MemoryStore()
        self.one = self.started("one")
        self.observer = DiscoveryService(self.store, clock=self.clock)

    def started(self, node_id: str) -> Process:
        return Process(self.store, self.clock, node_id)

    def versions(self) -> dict[str, int]:
        return self.store.versions_of(self.store.list("agent:"))

    def pass_time(self, seconds: float, *alive: Process) -> None:
        """Beating and looking every few seconds."""
        while seconds > 0:
            self.clock.advance(min(4.0, seconds))
            seconds -= 4.0
            for process in alive:
                process.beat()
            listed(self.observer)


@pytest.fixture(params=["with listings", "never migrated"])
def world(request: pytest.FixtureRequest) -> World:
    store = MemoryStore()
    if request.param == "with listings":
        migrate(store)
    return World(store)


@pytest.mark.guarantee("A killed agent disappears from")
def test_agents_are_written_once_and_found_while_their_node_is_alive(world: World) -> None:
    world.one.register(ALICE, BOB)
    written = world.versions()
    world.pass_time(300, world.one)
    assert listed(world.observer) == listed(world.one.discovery) == IDS
    assert listed(DiscoveryService(world.store, clock=world.clock)) == IDS
    assert world.versions() == written
    world.pass_time(TTL_SEC + 1)
    assert listed(world.observer) == listed(DiscoveryService(world.store, clock=world.clock)) == []


def test_agents_of_a_process_that_was_paused_come_back_with_its_next_heartbeat(world: World) -> None:
    world.one.register(ALICE, BOB)
    written = world.versions()
    world.pass_time(60)
    assert listed(world.observer) == []
    world.one.beat()
    assert listed(world.observer) == IDS
    assert world.versions() == written


def test_when_a_node_has_stopped_its_agents_are_gone_at_once(world: World) -> None:
    world.one.register(ALICE)
    assert listed(world.observer) == [ALICE.fingerprint]
    assert world.one.discovery.nodes is not None
    world.one.discovery.nodes.remove("one")
    assert listed(world.observer) == []


def test_an_agent_that_is_started_again_elsewhere_belongs_to_the_new_node(world: World) -> None:
    world.one.register(ALICE)
    two = world.started("two")
    two.register(ALICE, capability="new")
    world.pass_time(100, two)
    (found,) = world.observer.query(EVERYBODY)
    assert found.capabilities[0].name == "new"


def test_an_agent_that_runs_twice_is_not_fought_over(world: World) -> None:
    world.one.register(ALICE, capability="one")
    two = world.started("two")
    two.register(ALICE, capability="two")
    written = world.versions()
    world.pass_time(100, world.one, two)
    assert world.versions() == written
    world.pass_time(TTL_SEC + 1, world.one)  # the second is killed, and the first still there
    (found,) = world.observer.query(EVERYBODY)
    assert found.capabilities[0].name == "one"


LOSSES: dict[str, Callable[[MemoryStore, str], object]] = {
    "deleted": lambda store, key: store.delete(key),
    "overwritten": lambda store, key: store.put(key, "junk"),
    "deleted with everything": lambda store, _: store.delete_many(store.list()),
}


@pytest.mark.parametrize("lose", LOSSES.values(), ids=LOSSES)
def test_what_was_lost_from_the_store_comes_back_with_the_next_heartbeat(
    world: World, lose: Callable[[MemoryStore, str], object]
) -> None:
    world.one.register(ALICE, BOB)
    lose(world.store, f"agent:{ALICE.fingerprint}")
    assert listed(DiscoveryService(world.store, clock=world.clock)) != IDS
    world.one.beat()
    assert listed(DiscoveryService(world.store, clock=world.clock)) == listed(world.observer) == IDS


def test_an_agent_that_was_unregistered_does_not_come_back(world: World) -> None:
    world.one.register(ALICE, BOB)
    world.one.discovery.unregister(ALICE.fingerprint)
    world.pass_time(100, world.one)
    assert listed(world.observer) == [BOB.fingerprint]


def test_records_of_agents_that_are_long_gone_are_deleted_by_others(world: World) -> None:
    world.one.register(ALICE)
    world.observer.register(AgentDescriptor("by hand"), ttl_sec=10)
    two = world.started("two")
    two.register(BOB)
    world.pass_time(500, two)
    assert len(world.store.list("agent:")) == 3
    world.pass_time(200, two)
    assert world.store.list("agent:") == [f"agent:{BOB.fingerprint}"]
    assert {*map(world.store.get, world.store.list("agent-listing:"))} == {BOB.fingerprint}


def test_an_agent_that_comes_back_while_it_is_deleted_stays() -> None:
    clock = ManualClock()
    came_back: list[Process] = []

    class Interrupted(MemoryStore):
        def delete_unchanged(self, keys):
            if f"agent:{ALICE.fingerprint}" in keys and not came_back:
                came_back.append(Process(self, clock, "three"))
                came_back[0].register(ALICE)
            return super().delete_unchanged(keys)

    world = World(Interrupted(), clock)
    world.one.register(ALICE)
    world.pass_time(700, world.started("two"))
    (three,) = came_back
    assert world.store.list("agent:") == [f"agent:{ALICE.fingerprint}"]
    three.beat()
    assert listed(world.observer) == [ALICE.fingerprint]


def test_without_a_store_an_agent_is_there_until_it_is_unregistered() -> None:
    clock = ManualClock()
    service = DiscoveryService(clock=clock)
    assert service.nodes is None
    service.register(AgentDescriptor("a"), node_id="one")
    clock.advance(1_000_000)
    service.restore("one")
    assert listed(service) == ["a"]


def test_an_agent_has_a_node_or_a_lease(world: World) -> None:
    with pytest.raises(ValueError, match="give ttl_sec or node_id, not both"):
        world.observer.register(AgentDescriptor("a"), ttl_sec=5, node_id="one")
