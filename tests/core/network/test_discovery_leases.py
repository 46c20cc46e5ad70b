"""Agents that are registered without a node and have to be renewed, in one process and in several on one store."""

import math

import pytest

from converge.core.errors import IdentityError, StoreError
from converge.core.identity import Identity
from converge.core.plain import Plain
from converge.core.store import Change, Store, VersionedStore
from converge.extensions.storage.memory import MemoryStore
from converge.network._discovery.descriptor import MAX_TTL_SEC
from converge.network.discovery import AgentDescriptor, DiscoveryService
from tests.core.network.discovery_clock import EVERYBODY, ManualClock, listed

pytestmark = pytest.mark.quick

ALICE = Identity.generate()
PLAIN = AgentDescriptor("a", capabilities=["x"])
SIGNED = AgentDescriptor(ALICE.fingerprint, capabilities=["x"])
HOUR = 3600.0

type Changes = list[Change]  # a class with a method `list` has no list inside


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture(params=["no store", "store"])
def service(request: pytest.FixtureRequest, clock: ManualClock) -> DiscoveryService:
    return DiscoveryService(MemoryStore() if request.param == "store" else None, clock=clock)


def register(service: DiscoveryService, kind: str) -> str:
    """Register an agent for ten seconds."""
    if kind == "signed":
        service.register(SIGNED, identity=ALICE, ttl_sec=10)
        return SIGNED.id
    service.register(PLAIN, ttl_sec=10)
    return PLAIN.id


@pytest.mark.parametrize("kind", ["plain", "signed"])
def test_a_descriptor_is_gone_when_its_lease_is_over_and_stays_while_it_is_renewed(
    service: DiscoveryService, clock: ManualClock, kind: str
) -> None:
    agent_id = register(service, kind)
    for _ in range(5):
        clock.advance(9.9)
        assert [found.id for found in service.query(EVERYBODY)] == [agent_id]
        assert service.renew(agent_id)
    clock.advance(10.1)
    assert service.query(EVERYBODY) == []
    assert service.get(agent_id) is None
    assert service.renew(agent_id)  # it was only slow
    assert listed(service) == [agent_id]


def test_without_a_lease_a_descriptor_stays(service: DiscoveryService, clock: ManualClock) -> None:
    service.register(PLAIN)
    clock.advance(100 * 365 * 24 * HOUR)
    assert listed(service) == ["a"]
    assert service.renew("a")


def test_registering_anew_gives_or_takes_the_lease(service: DiscoveryService, clock: ManualClock) -> None:
    service.register(PLAIN, ttl_sec=10)
    service.register(PLAIN)
    clock.advance(11)
    assert listed(service) == ["a"]
    service.register(PLAIN, ttl_sec=10)
    clock.advance(11)
    assert listed(service) == []


def test_only_what_was_registered_here_is_renewed_here(clock: ManualClock) -> None:
    store = MemoryStore()
    mine, theirs = DiscoveryService(store, clock=clock), DiscoveryService(store, clock=clock)
    mine.register(PLAIN, ttl_sec=10)
    assert listed(theirs) == ["a"]
    assert not theirs.renew("a")
    assert not theirs.renew("nobody")
    assert mine.renew("a")


@pytest.mark.parametrize("ttl", [0, -1, math.nan, math.inf, MAX_TTL_SEC + 1, True, "60"])
def test_a_ttl_that_is_no_time_is_refused(service: DiscoveryService, ttl: float) -> None:
    with pytest.raises(ValueError, match="ttl_sec must be a number of seconds above 0, at most 86400"):
        service.register(PLAIN, ttl_sec=ttl)
    with pytest.raises(ValueError, match="ttl_sec must be a number"):
        DiscoveryService(lease_ttl_sec=ttl)
    assert listed(service) == []


# the store, and who else has it


@pytest.mark.parametrize("kind", ["plain", "signed"])
def test_a_clock_that_was_set_back_keeps_no_dead_agent_alive(clock: ManualClock, kind: str) -> None:
    store = MemoryStore()
    agent_id = register(DiscoveryService(store, clock=clock), kind)
    observer = DiscoveryService(store, clock=clock)
    assert listed(observer) == [agent_id]
    clock.step(-HOUR)
    clock.advance(9.9)
    assert listed(observer) == [agent_id]
    clock.advance(0.2)
    assert listed(observer) == []


@pytest.mark.parametrize("kind", ["plain", "signed"])
def test_an_agent_whose_clock_was_set_back_stays_while_it_renews(clock: ManualClock, kind: str) -> None:
    store = MemoryStore()
    alive, observer = DiscoveryService(store, clock=clock), DiscoveryService(store, clock=clock)
    agent_id = register(alive, kind)
    assert listed(observer) == [agent_id]
    clock.step(-HOUR)
    for _ in range(6):
        clock.advance(4)
        assert alive.renew(agent_id)
        assert listed(observer) == listed(alive) == [agent_id]
    assert observer.counters == {}


@pytest.mark.parametrize("kind", ["plain", "signed"])
def test_an_agent_whose_record_was_deleted_comes_back_with_its_next_renewal(clock: ManualClock, kind: str) -> None:
    store = MemoryStore()
    mine, theirs = DiscoveryService(store, clock=clock), DiscoveryService(store, clock=clock)
    agent_id = register(mine, kind)
    theirs.unregister(agent_id)
    assert listed(mine) == []
    assert mine.renew(agent_id)
    assert listed(mine) == listed(theirs) == [agent_id]


def test_a_renewal_that_another_process_overtook_is_refused(clock: ManualClock) -> None:
    store = MemoryStore()
    mine, theirs = DiscoveryService(store, clock=clock), DiscoveryService(store, clock=clock)
    mine.register(PLAIN, ttl_sec=10)
    theirs.register(AgentDescriptor("a", capabilities=["theirs"]), ttl_sec=10)
    assert not mine.renew("a")
    assert listed(mine) == ["a"]
    assert mine.query(EVERYBODY)[0].capabilities[0].name == "theirs"
    theirs.unregister("a")
    assert mine.renew("a")
    assert mine.query(EVERYBODY) == [PLAIN]


@pytest.mark.parametrize("junk", ["x", {}, [], None, {"id": "b"}, {"id": "a", "colour": "red"}])
def test_a_renewal_writes_over_what_is_no_descriptor(clock: ManualClock, junk: Plain) -> None:
    store = MemoryStore()
    mine, theirs = DiscoveryService(store, clock=clock), DiscoveryService(store, clock=clock)
    mine.register(PLAIN, ttl_sec=10)
    store.put("agent:a", junk)
    assert listed(theirs) == []
    assert mine.renew("a")
    assert listed(theirs) == ["a"]
    assert mine.counters == theirs.counters == {"refused_descriptor": 1}


def test_a_store_that_cannot_be_written_answers_without_what_is_over(clock: ManualClock) -> None:
    class Full(MemoryStore):
        full = False

        def compare_and_set(self, key: str, value: Plain, expected: int) -> int:
            if self.full:
                raise StoreError("no space left")
            return super().compare_and_set(key, value, expected)

    store = Full()
    service = DiscoveryService(store, clock=clock)
    service.register(PLAIN, ttl_sec=10)
    service.register(AgentDescriptor("z"))
    clock.advance(11)
    store.full = True
    assert listed(service) == ["z"]
    with pytest.raises(StoreError):
        service.renew("a")
    assert listed(service) == ["z"]
    store.full = False
    assert service.renew("a")
    assert listed(service) == ["a", "z"]


def test_a_registration_that_the_store_refuses_changes_nothing(clock: ManualClock) -> None:
    class Full(MemoryStore):
        def compare_and_set(self, key: str, value: Plain, expected: int) -> int:
            raise StoreError("no space left")

    service = DiscoveryService(Full(), clock=clock)
    with pytest.raises(StoreError):
        service.register(PLAIN, ttl_sec=10)
    assert service.query(EVERYBODY) == []
    assert listed(service) == []


class Minimal(Store):
    """The four methods that a third party has to write."""

    def __init__(self) -> None:
        self.inner = MemoryStore()

    def put(self, key: str, value: Plain) -> None:
        self.inner.put(key, value)

    def get(self, key: str) -> Plain:
        return self.inner.get(key)

    def delete(self, key: str) -> None:
        self.inner.delete(key)

    def list(self, prefix: str = "") -> list[str]:
        return self.inner.list(prefix)


def test_leases_work_on_a_store_of_four_methods(clock: ManualClock) -> None:
    store = Minimal()
    mine, theirs = DiscoveryService(store, clock=clock), DiscoveryService(store, clock=clock)
    agent_id = register(mine, "signed")
    assert listed(theirs) == [agent_id]
    clock.advance(5)
    assert mine.renew(agent_id)
    clock.advance(9)
    assert listed(theirs) == [agent_id]
    clock.advance(2)
    assert listed(theirs) == []


def test_opening_reads_nothing_and_a_query_never_lists() -> None:
    class Watched(MemoryStore):
        def list(self, prefix: str = "") -> list[str]:
            raise AssertionError("listed")

        def changes(self, cursor: int | None = None, prefix: str = "") -> tuple[int, Changes]:
            calls.append((cursor, prefix))
            return super().changes(cursor, prefix)

    calls: list[tuple[int | None, str]] = []
    store: VersionedStore = Watched()
    store.put("task:0", 0)
    service = DiscoveryService(store)
    assert service.query(EVERYBODY) == []
    assert calls == []
    assert listed(service) == listed(service) == []
    store.put("task:1", 1)
    service.register(PLAIN)
    assert listed(service) == ["a"]
    assert {prefix for _, prefix in calls} == {"agent:", "node:"}
    assert [cursor for cursor, _ in calls].count(0) == 2


def test_what_was_over_before_the_feed_told_of_it_does_not_begin_anew(clock: ManualClock) -> None:
    store = MemoryStore()
    service = DiscoveryService(store, clock=clock)
    for kind in ("plain", "signed"):
        register(service, kind)
    clock.step(-HOUR)
    clock.advance(10)
    assert listed(service) == []
    assert service.counters == {}


def test_a_feed_that_has_forgotten_too_much_is_read_anew(clock: ManualClock) -> None:
    class Forgetful(MemoryStore):
        remembered_deletions = 1

    store = Forgetful()
    mine, theirs = DiscoveryService(store, clock=clock), DiscoveryService(store, clock=clock)
    for number in range(6):
        theirs.register(AgentDescriptor(f"{number}"), ttl_sec=10)
    assert len(listed(mine)) == 6
    clock.step(-HOUR)
    clock.advance(6)
    for number in range(4):
        theirs.unregister(f"{number}")
    assert listed(mine) == ["4", "5"]
    clock.advance(4.1)  # what was observed before the reading counts
    assert listed(mine) == []


def test_what_is_remembered_of_the_gone_is_forgotten_in_time(clock: ManualClock) -> None:
    service = DiscoveryService(clock=clock)
    for _ in range(100):
        clock.advance(1)
        identity = Identity.generate()
        service.register(AgentDescriptor(identity.fingerprint), identity=identity, ttl_sec=10)
        service.unregister(identity.fingerprint)
    assert 0 < len(service._unregistered) <= 11


def test_an_identity_signs_for_itself_only() -> None:
    with pytest.raises(IdentityError, match="cannot sign the descriptor of a"):
        DiscoveryService().register(PLAIN, identity=ALICE)
