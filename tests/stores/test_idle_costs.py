"""Expired records, and writes that concern others, cost no reads."""

import asyncio
from contextlib import closing
from multiprocessing.connection import wait

import pytest

from converge.coordination.approvals import Approvals
from converge.coordination.ballots import PoolBallots
from converge.coordination.delegation import DelegationProtocol
from converge.coordination.pool_manager import PoolManager
from converge.coordination.retention import Sweeper
from converge.core._store.notices import NOTIFIED_INTERVAL_SEC, POLL_INTERVAL_SEC, Pace
from converge.core.decisions import JoinPool
from converge.core.message import Message
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.discovery import AgentDescriptor, DiscoveryService
from converge.network.replay_window import StoredReplayWindow


class Clock:
    now = 1_700_000_000.0

    def time(self):
        return self.now

    monotonic = time


class Counting(MemoryStore):
    reads = 0

    def get_versioned(self, key):
        self.reads += 1
        return super().get_versioned(key)


def delegations(store, clock):
    protocol = DelegationProtocol(store, clock=clock)
    return lambda sec: protocol.delegate("a", "b", ["x"], expires_at=clock.now + sec), lambda: protocol.held_by("b")


def approvals(store, clock):
    desk = Approvals(store, clock=clock)
    return lambda sec: desk.ask("a", JoinPool("p"), timeout_sec=sec), desk.waiting


def ballots(store, clock):
    pools = PoolManager(store)
    pools.create_pool({"id": "p", "governance": {"use": "democratic"}})
    pools.join_pool("a", "p")
    polls = PoolBallots(pools, clock=clock)
    return lambda sec: polls.open("p", ["yes"], deadline=clock.now + sec), polls.list_open


@pytest.mark.parametrize("kind", [delegations, approvals, ballots])
def test_expired_records_are_not_read_again_unless_the_clock_goes_back(kind):
    store, clock = Counting(), Clock()
    create, listed = kind(store, clock)
    for seconds in [1] * 9 + [2]:
        create(seconds)
    clock.now += 1
    listed()
    store.reads = 0
    assert len(listed()) == 1 >= store.reads
    clock.now -= 1
    assert len(listed()) == 10


def test_what_derives_from_a_revoked_delegation_is_read_once():
    protocol = DelegationProtocol(store := Counting())
    protocol.delegate("b", "c", ["x"], parent_id=(parent := protocol.delegate("a", "b", ["x"])))
    protocol.revoke(parent)
    assert protocol.held_by("c") == []
    store.reads = 0
    assert (protocol.held_by("c"), store.reads) == ([], 0)


def test_renewing_deletes_expired_registrations_but_not_one_that_came_back():
    store, clock = MemoryStore(), Clock()
    here, there = DiscoveryService(store, clock=clock), DiscoveryService(store, clock=clock)
    for service, name in [(here, "stays"), (there, "gone"), (there, "back")]:
        service.register(AgentDescriptor(name, [], []), ttl_sec=10)
    clock.now += 11
    assert here.get("gone", refresh_from_store=True) is None
    clock.now += 601
    assert there.renew("back")
    assert here.renew("stays")
    assert store.list("agent:") == ["agent:back", "agent:stays"]


def test_a_start_deletes_stale_replay_marks_and_still_refuses_their_messages():
    store, clock = MemoryStore(), Clock()
    window = StoredReplayWindow(store, "a", now=clock.time)
    messages = [Message(sender="b", timestamp=int(clock.now * 1000) + number) for number in range(500)]
    for message in messages:
        window.record(message)
    StoredReplayWindow(store, "a", now=lambda: clock.now + 200)
    assert len(store.list()) == 2
    assert {*map(StoredReplayWindow(store, "a", now=clock.time).refusal, messages)} == {"stale"}


def test_retention_spares_a_record_that_is_written_while_it_decides():
    class Racing(MemoryStore):
        def get_many(self, keys):
            found = super().get_many(keys)
            if "budget:used" in found:
                self.put("budget:used", {"used_at": Clock.now})
            return found

    sweeper = Sweeper(store := Racing(), clock=Clock())
    sweeper.save()
    store.put_many({"budget:used": {"used_at": 0}, "budget:unused": {"used_at": 0}})
    sweeper.step()
    assert store.list("budget:") == ["budget:used"]


def test_users_of_one_store_object_share_the_default_lanes():
    store = Counting()
    store.put("task:1", {"_lane": ["ready", 0]})
    assert [lanes.names("") for lanes in (store.lanes("task"), store.lanes("task"))] == [["ready"]] * 2
    assert store.reads == 1


@pytest.mark.parametrize("open_store", [lambda _: MemoryStore(), SQLiteStore])
async def test_a_reader_of_mail_sleeps_through_the_writes_of_tasks(open_store, tmp_path):
    with open_store(tmp_path / "s") as store:
        notices, woken = store.notices_under("mail"), asyncio.Event()
        with closing(Pace(asyncio.get_running_loop(), notices, woken.set)) as pace:
            store.put("task:1", 1)
            assert not wait([notices], 0)
            assert pace.pause(changed=False, others_changed=True) == NOTIFIED_INTERVAL_SEC
            store.put("mail:1", 1)
            await woken.wait()
            assert pace.pause(changed=False, others_changed=True) == POLL_INTERVAL_SEC, "false alarms are throttled"
