"""A task of any kind can be closed to 0.6, 0.7 and 0.8. It stays closed, and the commands say what it waits for."""

import asyncio
import json

import pytest

from converge.app import App, TaskFailed, Worker, current_journal, receive
from converge.network.nodes import AgentStatus, NodeDirectory, NodeRecord
from tests.cli import test_long_tasks

store = test_long_tasks.store

TO_0_6 = " of release 0.7 or later"
TO_0_7 = " of release 0.8 or later of release 0.7 or later"


async def close_and_wait(releases):
    for release in releases:
        await current_journal()._replay.writer.close_to_older_release(release)
    if not await receive("go"):
        raise ValueError("no")


class Clerk(Worker):
    durable = True

    async def work(self, task):
        await close_and_wait(task.inputs["releases"])


def add_clerk(app, kind):
    async def clerk(releases: list[str]) -> None:
        await close_and_wait(releases)

    if kind == "worker":
        return app.add("clerk", Clerk)
    return app.workflow(clerk) if kind == "workflow:" else app.task(durable=True)(clerk)


def submit(clerk, kind, *releases):
    objective = ["Wait."] if kind == "worker" else []
    return clerk.submit(*objective, releases=[*releases])


async def parked(app, handle):
    """Return the journal kind of the task, once it waits for its event."""
    await handle.stored()
    while True:
        record, _ = app.tasks._tasks.read(handle.id)
        if record.waits_for is not None:
            return record.journal_kind
        await asyncio.sleep(0.005)


@pytest.mark.parametrize("kind", ["worker", "workflow:", ""])
@pytest.mark.parametrize(
    ("releases", "ending"), [(["0.6"], TO_0_6), (["0.7"], TO_0_7), (["0.6", "0.7"], TO_0_7), (["0.7", "0.6"], TO_0_7)]
)
async def test_a_task_and_its_retry_stay_closed_to_the_newest_release(converge, store, kind, releases, ending):
    app = App(store)
    clerk = add_clerk(app, kind)
    async with app.workers():
        handle = submit(clerk, kind, *releases)
        assert await parked(app, handle) == kind + ending
        await handle.send("go", False)
        with pytest.raises(TaskFailed, match="no"):
            await handle
    converge("retry", handle.id)
    retry, _ = app.tasks._tasks.read(f"{handle.id}~2")
    assert retry.journal_kind == kind + ending


async def test_the_doctor_counts_the_tasks_that_each_rollback_waits_for(converge, store):
    def rollbacks():
        findings = json.loads(converge("doctor", "--json").out)
        return [(found["text"], found["task_ids"]) for found in findings if "a rollback" in found["text"]]

    app = App(store)
    clerk = add_clerk(app, "worker")
    async with app.workers():
        newer = submit(clerk, "worker", "0.7")
        await parked(app, newer)
        [to_0_7] = rollbacks()
        older = submit(clerk, "worker", "0.6")
        await parked(app, older)
    listing = "(`converge doctor --json` lists the ids)"
    waits = f"a rollback to 0.7 has to wait for 1 open task that 0.7 cannot resume: {newer.id[:8]} {listing}"
    assert to_0_7 == (f"a rollback to the previous minor release is possible; {waits}", [newer.id])

    first, (text, task_ids) = rollbacks()
    assert first == to_0_7
    assert text.startswith("a rollback to 0.6 has to wait for 2 open tasks that 0.6 cannot resume: ")
    assert task_ids == [newer.id, older.id]

    async with app.workers():
        newest = submit(clerk, "worker", "0.8", "0.6")
        assert await parked(app, newest) == f"worker of release 0.9 or later{TO_0_7}"
    (text, task_ids), *further = rollbacks()
    assert text == f"a rollback to 0.8 has to wait for 1 open task that 0.8 cannot resume: {newest.id[:8]} {listing}"
    assert (task_ids, [len(ids) for _, ids in further]) == ([newest.id], [2, 3])


@pytest.mark.parametrize(
    ("kind", "advice"),
    [
        ("worker", "only an agent of the kind `worker` of release 0.8 or later can resume it"),
        ("workflow:", "it is a workflow, which only a worker of release 0.8 or later can resume"),
        ("", "only an agent of release 0.8 or later can run it"),
    ],
)
async def test_why_asks_for_a_newer_worker(converge, store, kind, advice):
    def why_with(version):
        own_kind = {"worker": "worker", "workflow:": "workflow:function of code 1", "": "function"}[kind]
        agent = AgentStatus("w", "clerk", "Clerk", ("clerk",), _journal_kind=own_kind)
        NodeDirectory(store).write(NodeRecord("n", "host", 7, 0.0, version, (agent,)))
        return converge("why", handle.id).out

    app = App(store)
    clerk = add_clerk(app, kind)
    async with app.workers():
        handle = submit(clerk, kind, "0.7")
        await parked(app, handle)
    assert why_with("0.6.0") == why_with("0.7.12") == f"Waits for the event 'go'; {advice}; start such a worker.\n"
    for version in ("0.8.0", "0.10.0"):
        assert "start such a worker" not in why_with(version)
