"""An event that was accepted is received or reported, and a restart frees what came before it."""

import pytest

from converge.coordination._journal import JournalLog
from converge.coordination._streams import events as _events
from converge.coordination._streams.unreceived import unreceived
from converge.coordination.task_io import TaskNotes, send_event
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.core.text import command_text
from converge.extensions.storage.memory import MemoryStore


def receive(manager, name, index):
    log = JournalLog(manager.store, "a")
    log.read()
    log.append("a", 1, [(f"{name}{index}", {"kind": "event", "name": name, "index": index, "ended_at": 0.0})])


def restart(manager, at, events):
    log = JournalLog(manager.store, "a")
    log.fence("a", 1)
    log.restart("a", 1, {"round": 1, "inputs": {}, "at": at, "events": events}, "salt")
    log.drop_old_pages()


def test_the_end_of_a_task_names_the_events_that_it_has_left(manager, open_manager, caplog):
    manager.claim("w", manager.submit(Task("a")))
    for name in ("used", "used", "used", "paid", "stop"):
        send_event(open_manager(), "a", name, 1)
    send_event(manager, "a", "stop", 1, key="k")
    assert TaskNotes(manager, "a").add(0, "no event")
    receive(manager, "used", 0)
    receive(manager, "paid", 0)
    assert caplog.messages == []
    manager.report("w", "a", None)
    manager.release_expired_claims()
    left = "It has not received these events: 2 of 'stop', 2 of 'used'. "
    left += "Deal with them, and then run `converge alerts dismiss a`."
    assert caplog.messages == [f"task a is completed. {left}"]


def test_a_retry_receives_or_reports_them_again(manager, caplog):
    manager.submit(Task("a"))
    send_event(manager, "a", "paid", 1)
    manager.fail_task("a", "no")
    manager.cancel_task(manager.requeue("a"))
    copy = manager.requeue("a~2")
    receive(manager, "paid", 0)
    manager.cancel_task(copy)
    assert caplog.messages == [
        f"task {task_id} is {state}. It has not received these events: 1 of 'paid'. "
        f"Deal with them, and then run `converge alerts dismiss {task_id}`. "
        f"`{command_text('retry', task_id)}` can still receive them."
        for task_id, state in (("a", "failed"), ("a~2", "cancelled"))
    ]


def test_an_event_that_is_stored_just_after_the_end_is_reported(caplog):
    class EndingStore(MemoryStore):
        def compare_and_set_many(self, writes):
            writes = [*writes]
            if any(isinstance(each.value, dict) and each.value.get("name") == "late" for each in writes):
                TaskManager(self).cancel_task("a")
            return super().compare_and_set_many(writes)

    manager = TaskManager(EndingStore())
    send_event(manager, manager.submit(Task("a")), "late", 1)
    assert len(caplog.messages) == 1
    assert "1 of 'late'" in caplog.text
    assert not manager.store.list("task-needs:")


def test_the_limit_of_events_counts_from_the_last_restart(manager, clock, monkeypatch):
    monkeypatch.setattr(_events, "MAX_EVENTS", 3)
    manager.submit(Task("a"))
    for room, events in ((3, {"used": 2}), (2, {"used": 4})):
        for _ in range(room):
            send_event(manager, "a", "used", 1)
        with pytest.raises(ValueError, match="maximum of 3 events 'used'; have it call restart"):
            send_event(manager, "a", "used", 1)
        restart(manager, clock.time(), events)
    for key in "xyxy":
        send_event(manager, "a", "used", 1, key=key)
    assert unreceived(manager.store, manager._tasks.read("a")[0]) == {"used": 3}


def test_retention_deletes_the_subtasks_that_ended_before_a_restart(manager, clock):
    manager.submit_many([Task("a"), *(Task(name, constraints={"parent": ["a", None]}) for name in ("old", "new"))])
    manager.cancel_task("old")
    assert manager.forget_ended(-1) == 0
    clock.advance(1)
    restart(manager, clock.time(), {})
    manager.cancel_task("new")
    manager.forget_ended(-1)
    assert manager.find_ids("") == ["a", "new"]
