"""The heartbeats of processes, as others see them."""

import os
from typing import Any

import pytest
from attrs import asdict, evolve

from converge.core.plain import pack, unpack
from converge.extensions.storage.memory import MemoryStore
from converge.network.nodes import AgentStatus, NodeDirectory, NodeRecord
from tests.core.network.discovery_clock import ManualClock

pytestmark = pytest.mark.quick

BUSY = AgentStatus("a1", "mailer-1", "Mailer", ("mail",), ("office",), "task 7", 1_700_000_000.5)
FAILING = AgentStatus("a2", "mailer-2", "Mailer", last_error="ValueError: no address")
RECORD = NodeRecord("n1", "host", os.getpid(), 1_700_000_000.0, "0.1.0", (BUSY, FAILING), ttl_sec=10)
HOUR = 3600.0


class World:
    """A process that runs, and one that looks on, each with its own clock."""

    def __init__(self) -> None:
        self.store, self.clock, self.their_clock = MemoryStore(), ManualClock(), ManualClock()
        self.mine = NodeDirectory(self.store, self.clock)
        self.theirs = NodeDirectory(self.store, self.their_clock)

    def advance(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.their_clock.advance(seconds)

    def seen(self) -> list[str]:
        return [record.id for record in self.theirs.nodes()]


@pytest.fixture
def world() -> World:
    return World()


# records


def test_a_record_survives_the_store() -> None:
    assert NodeRecord.from_plain(unpack(pack(RECORD.to_plain()))) == RECORD


def test_fields_of_a_newer_version_are_ignored() -> None:
    plain: dict[str, Any] = RECORD.to_plain()
    newer = {**plain, "colour": "red", "agents": [{**agent, "mood": "good"} for agent in plain["agents"]]}
    assert NodeRecord.from_plain(newer) == RECORD


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"id": ""}, "id"),
        ({"id": 7}, "'id' must be"),
        ({"process_id": "7"}, "'process_id' must be"),
        ({"started_at": float("nan")}, "started_at must be a number of seconds, not nan"),
        ({"ttl_sec": 0}, "ttl_sec"),
        ({"ttl_sec": True}, "ttl_sec must be a number of seconds, not True"),
        ({"agents": {}}, "'agents' must be"),
        ({"agents": "a1"}, "'agents' must be"),
        ({"agents": ["a1"]}, "an agent's status must be a dict, not str"),
        ({"agents": [{"id": "a1"}]}, "an agent's status has no name, class_name"),
        ({"agents": [{**asdict(BUSY), "pools": "office"}]}, "'pools' must be"),
        ({"agents": [{**asdict(BUSY), "since": -1}]}, "since must be a number of seconds, not -1"),
    ],
)
def test_what_is_wrong_with_foreign_data_is_a_value_error_that_names_the_field(
    change: dict[str, Any], text: str
) -> None:
    with pytest.raises(ValueError, match=text):
        NodeRecord.from_plain({**RECORD.to_plain(), **change})


@pytest.mark.parametrize("value", [None, [], "x", 7])
def test_what_is_no_dict_is_a_value_error(value: object) -> None:
    with pytest.raises(ValueError, match="a node record must be a dict"):
        NodeRecord.from_plain(value)
    with pytest.raises(ValueError, match="a node record has no id, host, process_id, started_at, version"):
        NodeRecord.from_plain({})


# heartbeats


def test_a_process_is_seen_while_its_heart_beats(world: World) -> None:
    assert not world.theirs.is_alive("n1")
    for _ in range(5):
        written = world.mine.write(RECORD)
        assert written == evolve(RECORD, renewed_at=world.clock.time())
        assert world.theirs.nodes() == [written]
        assert world.theirs.is_alive("n1")
        world.advance(9.9)
        assert world.seen() == ["n1"]
    world.advance(0.2)
    assert world.seen() == []
    assert not world.theirs.is_alive("n1")
    world.mine.write(RECORD)
    assert world.seen() == ["n1"]


def test_a_process_that_stops_is_gone_at_once(world: World) -> None:
    world.mine.write(RECORD)
    world.mine.write(evolve(RECORD, id="n2"))
    assert world.seen() == ["n1", "n2"]
    world.mine.remove("n1")
    world.mine.remove("nobody")
    assert world.seen() == ["n2"]


def test_who_comes_later_does_not_take_a_dead_process_for_alive(world: World) -> None:
    world.mine.write(RECORD)
    world.advance(11)
    assert world.seen() == []


@pytest.mark.parametrize("hours", [-1, 1])
def test_a_wrong_clock_neither_hides_a_live_process_nor_shows_a_dead_one(world: World, hours: int) -> None:
    world.their_clock.step(hours * HOUR)
    world.mine.write(RECORD)
    world.seen()  # the first look has nothing but the clock
    for _ in range(5):
        world.advance(4)
        world.mine.write(RECORD)
        assert world.seen() == ["n1"]
    world.advance(10.1)
    assert world.seen() == []


def test_one_that_looks_seldom_trusts_the_clock(world: World) -> None:
    world.mine.write(RECORD)
    assert world.seen() == ["n1"]
    world.advance(HOUR)
    world.mine.write(RECORD)
    world.advance(HOUR)
    assert world.seen() == []


def test_records_of_the_long_dead_are_deleted_a_few_at_a_time(world: World) -> None:
    for number in range(40):
        world.theirs.write(evolve(RECORD, id=f"old {number}"))
    world.mine.write(RECORD)
    world.advance(50)
    world.mine.write(RECORD)
    assert len(world.store.list("node:")) == 41
    world.advance(51)
    left = []
    for _ in range(4):
        world.mine.write(RECORD)
        left.append(len(world.store.list("node:")))
    assert left == [25, 9, 1, 1]


@pytest.mark.parametrize("junk", [None, "x", {}, {**RECORD.to_plain(), "id": "n2"}])
def test_what_is_no_record_is_logged_and_what_was_known_stays(
    world: World, junk: Any, caplog: pytest.LogCaptureFixture
) -> None:
    world.mine.write(RECORD)
    assert world.seen() == ["n1"]
    world.store.put("node:n1", junk)
    world.store.put("node:n3", junk)
    world.store.put("nodes", junk)
    assert world.seen() == ["n1"]
    assert caplog.text.count("ignoring the record of node") == 2


def test_asking_often_reads_nothing() -> None:
    class Counted(MemoryStore):
        reads = 0

        def changes(self, cursor: int | None = None, prefix: str = "") -> Any:
            self.reads += 1
            return super().changes(cursor, prefix)

    store = Counted()
    directory = NodeDirectory(store)
    directory.write(RECORD)
    for _ in range(100):
        assert directory.is_alive("n1")
    assert store.reads <= 2


def test_the_feed_may_forget_deletions() -> None:
    class Forgetful(MemoryStore):
        remembered_deletions = 1

    store = Forgetful()
    mine, theirs = NodeDirectory(store), NodeDirectory(store)
    for number in range(6):
        mine.write(evolve(RECORD, id=f"{number}"))
    assert len(theirs.nodes()) == 6
    for number in range(4):
        mine.remove(f"{number}")
    assert [record.id for record in theirs.nodes()] == ["4", "5"]
