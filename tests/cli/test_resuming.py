"""What the commands say when a durable task has ended: its events, and the warning before a retry."""

import json
import re
from datetime import UTC, datetime

import pytest

from converge.coordination._journal import WARNING, JournalLog, read_calls
from converge.coordination._schedules.missed import note_missed
from converge.coordination._schedules.times import Schedule
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore


@pytest.fixture
def tasks(tmp_path, monkeypatch):
    """A manager whose task `trip` has a journal with one call and a warning."""
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")
    with SQLiteStore(tmp_path / "run.db") as store:
        tasks = TaskManager(store)
        tasks.submit(Task("trip"))
        calls = [("pay", {"kind": "step", "name": "pay"}), (WARNING, {"text": "refund may have undone pay"})]
        JournalLog(store, "trip").append("trip", 1, calls)
        yield tasks


def test_a_task_shows_the_events_that_it_has_not_received(converge, tasks):
    converge("event", "trip", "paid", "5")
    tasks.cancel_task("trip")
    assert "events not received:" in converge("task", "trip").out
    assert json.loads(converge("task", "trip", "--json").out)["unreceived_events"] == {"paid": 1}

    assert "See `converge why trip`" in converge("alerts").out
    assert "run `converge alerts dismiss trip`" in converge("why", "trip").out
    converge("alerts", "dismiss", "trip")
    assert "event" not in converge("alerts").out + converge("why", "trip").out
    assert "This was already answered by " in converge("alerts", "dismiss", "trip").err


@pytest.mark.parametrize("when", ["0 3 * * * Europe/Berlin", None], ids=["every", "stored"])
def test_a_printed_dismissal_leaves_the_times_that_were_missed_since(converge, tasks, when):
    def miss(day):
        at = datetime(2026, 5, day, 1, tzinfo=UTC).timestamp()
        note_missed(tasks.store, "bill", at, at, when and Schedule.parse(when))

    def printed_dismissal():
        return re.search(r"`converge (schedules dismiss [^`]*)`", converge("alerts").out)[1].split()

    miss(1)
    miss(2)
    read = printed_dismissal()
    miss(3)
    assert converge(*read).code == 0
    assert "--through 2026-05-03T" in converge("alerts").out
    late = converge(*read)
    assert (late.code, "This was already answered by " in late.err) == (1, True)
    assert converge(*printed_dismissal()).code == 0
    assert "bill" not in converge("alerts").out


@pytest.mark.parametrize("flags", [(), ("--changed",), ("--fresh",)])
def test_a_retry_warns_if_it_resumes(converge, tasks, flags):
    tasks.fail_task("trip", "no")
    done = converge("retry", "trip", *flags)
    assert done.out == "trip~2\n"
    assert ("warning: task trip: refund may have undone pay\n" in done.err) == (flags != ("--fresh",))
    assert read_calls(tasks.store, "trip")["pay"].get("loose", False) == (flags == ("--changed",))


def test_changed_is_refused_where_it_cannot_be_applied(converge, tasks):
    tasks._dependents.add("clean", [("trip", "trip")])
    tasks.cancel_task("trip")
    assert "choose one" in converge("retry", "trip", "--changed", "--fresh").err
    with pytest.raises(ValueError, match="choose one"):
        tasks.requeue("trip", fresh=True, changed=True)
    assert "trip~cleanup is still cleaning up" in converge("retry", "trip", "--changed").err
    assert tasks.get_task("trip~2") is None
    converge("retry", "trip")
    assert "so --changed cannot be applied" in converge("retry", "trip", "--changed").err


def test_the_retry_of_a_cleanup_is_not_taken_for_that_of_its_task(converge, tasks):
    tasks._dependents.add("clean", [("trip", "trip")])
    tasks.cancel_task("trip")
    tasks.fail_task("trip~cleanup", "no")
    assert converge("retry", "trip~cleanup").out == "trip~cleanup~2\n"
    assert "there is no task trip~2" in converge("why", "trip~2").err


def test_why_shows_the_whole_of_a_long_reason(converge, tasks):
    tasks.fail_task("trip", "first: " + "advice\n" * 100 + "last\x1b")
    sentence = "Failed: first: " + "advice " * 100 + "last\\x1b"
    assert converge("why", "trip").out == f"{sentence}\n"
    assert json.loads(converge("why", "trip", "--json").out)["why"] == sentence
