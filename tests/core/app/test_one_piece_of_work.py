"""Random trees of tasks fail, are retried in any order and are forgotten. A ledger counts what they have done."""

import asyncio
import random
from collections import Counter

import pytest

from converge.app import App, GiveUp
from converge.coordination.errors import InvalidTransition
from converge.core._store.task_layout import JOURNAL, owned
from converge.core.task import TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.runtime._work.job import current_job
from tests.core.app.workflows.durable_programs import virtual
from tests.thorough import examples

MARKER = "private-0042"
OF_TASKS = ("task:", "task-needs:", "task-wanted:", "child:", "journal:", "input:", "find:", "failure:", "retry:")


class Tree:
    """Each unit submits those below it, and writes its path to the ledger unless it is still to fail."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.effects, self.failures, self.below, self.kinds = [], {}, {}, {}
        self.grow("r")
        app = self.app = App(MemoryStore())
        self.tasks = app.tasks

        @app.step
        async def book(path: str, secret: str) -> str:
            self.effects.append((f"step of {path}", None))
            return secret

        @app.task(index=["secret"])
        async def ordinary(path: str, secret: str) -> str:
            return await self.work(path, secret)

        @app.workflow
        async def durable(path: str, secret: str) -> str:
            await book(path, secret)
            return await self.work(path, secret)

        self.functions = {"ordinary": ordinary, "durable": durable}

    @property
    def ledger(self):
        """How often each unit has succeeded. A task that was cancelled before its report has not."""
        cancelled = self.ids("cancelled")
        return Counter(unit for unit, task_id in self.effects if task_id not in cancelled)

    def grow(self, path):
        ties = ["awaited"] * 5 + ["detached", "keyed", "unawaited"]
        self.kinds[path] = self.random.choice(["ordinary", "ordinary", "durable"]), self.random.choice(ties)
        self.failures[path] = self.random.choice([0, 0, 1, 1, 2])
        self.below[path] = [f"{path}{n}" for n in range(self.random.randint(len(path) == 1, 2) if len(path) < 4 else 0)]
        for each in self.below[path]:
            self.grow(each)

    def submit(self, path, secret):
        function, tie = self.kinds[path]
        options = {"detached": {"detached": True}, "keyed": {"key": path}}.get(tie, {})
        return self.functions[function].options(**options).submit(path, secret)

    async def work(self, path, secret):
        handles = {each: self.submit(each, secret) for each in self.below[path]}
        for each, handle in handles.items():
            if self.kinds[each][1] == "awaited":
                assert await handle == each + secret
            else:
                await handle.stored()
        await asyncio.sleep(self.random.choice([0, 0.1, 0.5]))
        if self.failures[path]:
            self.failures[path] -= 1
            raise GiveUp(f"no luck with {secret}")
        # In a workflow's retry, `current_call().task_id` would be the id of the first task, which may be cancelled.
        self.effects.append((path, current_job.get().task.id))
        return path + secret

    def ids(self, *states):
        found = [each for each in self.tasks.get_tasks(self.tasks.find_ids("")) if each.state.value in states]
        return [each.id for each in sorted(found, key=lambda each: self.tasks.history(each.id)[0].at)]

    async def rest(self):
        for _ in range(200):
            await asyncio.sleep(0.5)
            if not self.ids("pending", "assigned"):
                return
        pytest.fail(f"these never end: {self.tasks.get_tasks(self.ids('pending', 'assigned'))}")

    async def retry(self, share):
        ids = [each for each in self.ids("failed", "cancelled") if self.random.random() < share]
        self.random.shuffle(ids)
        while ids:
            size = self.random.choice([1, 1, 3, 100])
            for result in self.tasks.requeue_many(ids[:size]).values():
                assert isinstance(result, str | InvalidTransition), result
            del ids[:size]
            await asyncio.sleep(self.random.choice([0, 0, 0.05, 0.3]))

    def expected(self):
        return {*self.below, *(f"step of {path}" for path, (kind, _) in self.kinds.items() if kind == "durable")}


@pytest.mark.soak_except("0", "1", "6", "7", "9")
@pytest.mark.parametrize("seed", range(examples(80)))
@virtual
async def test_each_unit_of_work_succeeds_once_and_is_forgotten_whole(seed):
    tree = Tree(seed)
    tasks, secret = tree.tasks, MARKER * tree.random.choice([1, 1, 1, 200])
    expired = 0
    async with tree.app.workers():
        root = tree.submit("r", secret).id
        for _ in range(3):
            await asyncio.sleep(tree.random.choice([0.2, 0.7, 3]))
            await tree.retry(0.6)
            if tree.random.random() < 0.5:
                expired += tasks.forget_ended(-1, state=TaskState.COMPLETED)
        for _ in range(sum(tree.failures.values()) + 6):
            await tree.rest()
            if tree.ledger.keys() == tree.expected():
                break
            await tree.retry(1)
        await tree.retry(1)
        await tree.rest()
    assert tree.ledger == dict.fromkeys(tree.expected(), 1)

    stored = tasks.find_ids("")
    count, left = tasks.forget_work([root])
    assert count == len(stored) - len(tasks.find_ids(""))
    assert {*left} <= {*tasks.find_ids("")}
    if not expired:  # else what was below a deleted task is a piece of work of its own
        assert {*left} == {*tasks.find_ids("")}
    staying = tasks.get_tasks(tasks.find_ids(""))
    journals = tuple(owned(JOURNAL, each.journal_id) for each in staying)
    for key in tasks.store.list():
        if MARKER in repr(value := tasks.store.get(key)) and not key.startswith(journals):
            assert (value.get("task") or value["id"]) in [each.id for each in staying], key
    assert tasks.forget_work(tasks.find_ids(""))[1] == {}
    assert not [key for key in tasks.store.list() if MARKER in repr(tasks.store.get(key))]
    assert not [key for key in tasks.store.list() if key.startswith(OF_TASKS)]
