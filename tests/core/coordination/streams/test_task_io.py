"""Streams and events in the store, under races and crashes."""

import asyncio
from contextlib import suppress

import pytest

from converge.coordination._streams import events as _events
from converge.coordination._streams.events import read_event
from converge.coordination._streams.pages import Appender, Item, last_items
from converge.coordination.errors import ClaimLost, InvalidTransition, TaskConflict, UnknownTask
from converge.coordination.task_io import TaskStream, send_event
from converge.coordination.task_manager import TaskManager
from converge.core._user_code import call_directly
from converge.core.errors import ForeignRecord, OutcomeUnknown, StoreUnavailable
from converge.core.store import VersionedStore
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import unreadable_records
from converge.runtime._work import stream_writer as _emitting


class Interrupted(MemoryStore):
    """Has no commits, and calls `action` at one of the moments before and after each write."""

    compare_and_set_many = VersionedStore.compare_and_set_many
    left = -1

    def interrupt(self, moment, action):
        self.left, self.action = moment, action

    def compare_and_set(self, *write):
        self._pass()
        version = super().compare_and_set(*write)
        self._pass()
        return version

    def _pass(self):
        self.left -= 1
        if self.left == -1:
            self.action()


def raising(kind):
    def action():
        raise kind("lost")

    return action


@pytest.fixture
def tasks():
    tasks = TaskManager(Interrupted())
    tasks.submit(Task("t"))
    tasks.claim("a", "t")
    return tasks


def append(tasks, *values, attempt=1):
    Appender(tasks, "t", attempt).append(repr(values), [Item(value, 1, None) for value in values])


def events(tasks):
    return [found[0] for index in range(9) if (found := read_event(tasks.store, "t", "e", index))]


def test_a_reader_resumes_at_any_position(tasks):
    for first in range(1, 41, 2):
        append(tasks, first, first + 1)
    tasks.report("a", "t", None)
    expected = [(number, number) for number in range(1, 41)]
    for after in range(43):
        batches = iter(TaskStream(tasks, "t", after=str(after)).read, None)
        assert [item for batch in batches for item in batch] == expected[after:]
        assert last_items(tasks.store, "t", after) == expected[max(0, 40 - after) :]


def test_an_attempt_replaced_during_its_write_cannot_append_after_its_successor(tasks):
    def replace():
        tasks.revoke_claim("t", by="me")
        tasks.claim("b", "t")
        append(tasks, "new", attempt=2)

    tasks.store.interrupt(0, replace)
    with pytest.raises(ClaimLost, match="attempt 1 of task t is over"):
        append(tasks, "old")
    assert TaskStream(tasks, "t").read() == [(1, "new")]


@pytest.mark.parametrize(("moment", "error"), [(0, StoreUnavailable), (0, OutcomeUnknown), (1, OutcomeUnknown)])
async def test_a_batch_is_one_page_even_through_an_outage(tasks, monkeypatch, moment, error):
    monkeypatch.setattr(_emitting, "_RETRY_SEC", 0)
    tasks.store.interrupt(moment, raising(error))
    writer = _emitting.StreamWriter(tasks, "t", 1, call_directly)
    writer.add("x")
    await asyncio.sleep(0)
    writer.add("y")
    await writer.flush()
    assert TaskStream(tasks, "t").read() == [(1, "x"), (2, "y")]
    assert len(tasks.store.list("stream:")) == 1


@pytest.mark.parametrize("moment", range(9))
def test_a_key_sends_once_wherever_other_senders_cut_in(tasks, moment):
    tasks.store.interrupt(moment, lambda: [send_event(tasks, "t", "e", key, key=key) for key in "bac"])
    send_event(tasks, "t", "e", "a", key="a")
    assert sorted(events(tasks)) == ["a", "b", "c"]


@pytest.mark.parametrize("moment", range(9))
def test_a_key_sends_once_and_wakes_wherever_its_sender_crashes(tasks, moment):
    tasks.store.interrupt(moment, raising(SystemExit))
    with suppress(SystemExit):
        send_event(tasks, "t", "e", 1, key="a")
    send_event(tasks, "t", "e", 1, key="a")
    assert events(tasks) == [1]
    assert tasks.store.list("task-wake:")


@pytest.mark.parametrize("moment", range(6))
def test_a_lost_reply_does_not_send_twice(tasks, moment):
    tasks.store.interrupt(moment, raising(OutcomeUnknown))
    send_event(tasks, "t", "e", 1)
    assert events(tasks) == [1]


def test_an_event_follows_a_retry_or_is_refused(tasks, monkeypatch):
    monkeypatch.setattr(_events, "MAX_EVENTS", 2)
    send_event(tasks, "t", "e", 1, key="k")
    tasks.cancel_task("t")
    send_event(tasks, "t", "e", 1, key="k")
    with pytest.raises(TaskConflict, match="was used for a different 'e'"):
        send_event(tasks, "t", "e", 2, key="k")
    with pytest.raises(InvalidTransition, match="has already ended"):
        send_event(tasks, "t", "e", 2, key="new")
    with pytest.raises(UnknownTask):
        send_event(tasks, "other", "e", 2)
    tasks.requeue("t")
    send_event(tasks, "t", "e", 2)
    with pytest.raises(ValueError, match="maximum of 2 events"):
        send_event(tasks, "t", "e", 3)
    assert events(tasks) == [1, 2]


def test_the_records_are_checked_and_go_with_their_task(tasks):
    store = tasks.store
    append(tasks, 1)
    send_event(tasks, "t", "e", 1, key="k")
    store.put("journal:of a program", 1)
    assert [*unreadable_records(store)] == []
    damaged = [*store.list("stream:"), *(key for key in store.list("event:") if key.count(":") > 2)]
    damaged.append(damaged[0].replace("stream", "journal"))
    store.put_many(dict.fromkeys(damaged, 1))
    assert {error.key for error in unreadable_records(store)} == {*damaged}
    with pytest.raises(ForeignRecord, match="missing or invalid"):
        TaskStream(tasks, "t").read()
    tasks.cancel_task("t")
    tasks.forget("t")
    assert store.list("stream:") + store.list("event:") == []
