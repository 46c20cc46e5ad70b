"""Listing the latest tasks beside a backlog."""

import pytest

from converge.coordination._tasks.store import TaskStore
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task, TaskState

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("priorities", "is_scanned"), [([0], False), ([0, 5], True)])
def test_the_latest_waiting_tasks_are_found_without_a_scan_unless_priorities_differ(
    monkeypatch, priorities, is_scanned
):
    tasks = TaskManager()
    ids = [tasks.submit(Task(priority=priorities[number % len(priorities)])) for number in range(30)]
    scanned = []

    def note_scan(store, lane, scan=TaskStore.entries):
        scanned.append(lane)
        return scan(store, lane)

    monkeypatch.setattr(TaskStore, "entries", note_scan)
    assert {task.id for task in tasks.list_tasks(TaskState.PENDING, limit=4)} == {*ids[-4:]}
    assert bool(scanned) == is_scanned
