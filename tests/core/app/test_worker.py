"""A `Worker` does its tasks beside `decide`, and every one of them comes to an end."""

import asyncio
import random
import threading
from typing import Any
lazy from collections.abc import Awaitable, Callable

import pytest

from converge.app import GiveUp, Retry, Worker
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.core.task import Task, TaskState
from converge.network.transport.local import LocalTransport
from converge.policy.safety import ResourceLimits
from converge.runtime.loop import AgentRuntime
from tests.core.runtime.conftest import until
from tests.thorough import examples

pytestmark = pytest.mark.quick

PATIENCE_SEC = 20.0


class Doing(Worker):
    """Does what the test says."""

    def __init__(self, do: Callable[[Task], Awaitable[Any]], concurrency: int = 1) -> None:
        super().__init__(Identity.generate())
        self.do, self.concurrency = do, concurrency

    async def work(self, task: Task) -> Any:
        return await self.do(task)


@pytest.fixture
def tasks() -> TaskManager:
    return TaskManager()


def running(worker: Worker, tasks: TaskManager, **options: Any) -> AgentRuntime:
    return AgentRuntime(worker, LocalTransport(worker.id), task_manager=tasks, **options)


async def ended(tasks: TaskManager, *submitted: Task) -> list[tuple[TaskState, object]]:
    """The state of each task once all have ended, with its result or the reason why there is none."""
    found = [await tasks.wait_async(tasks.submit(task), PATIENCE_SEC) for task in submitted]
    return [(task.state, task.result if task.error is None else task.error) for task in found]


async def test_what_work_returns_is_the_result(tasks: TaskManager) -> None:
    async def double(task: Task) -> object:
        return 2 * task.inputs["n"]  # type: ignore[operator]  # the test gives a number

    async with running(Doing(double), tasks):
        assert await ended(tasks, *(Task(inputs={"n": n}) for n in range(3))) == [
            (TaskState.COMPLETED, 0),
            (TaskState.COMPLETED, 2),
            (TaskState.COMPLETED, 4),
        ]


async def test_a_task_that_the_worker_may_not_claim_keeps_it_from_no_other(tasks: TaskManager) -> None:
    tasks.submit(Task(constraints={"cpu": 64}))
    policy = {"safety_policy": (ResourceLimits(max_cpu_tokens=1), None)}
    async with running(Doing(_done), tasks, executor_kwargs=policy):
        assert await ended(tasks, Task(), Task()) == [(TaskState.COMPLETED, "done")] * 2


async def _done(_task: Task) -> str:
    return "done"


async def test_an_exception_fails_the_attempt_and_the_worker_goes_on(tasks: TaskManager) -> None:
    attempts: list[int] = []

    async def fail(task: Task) -> str:
        attempts.append(task.attempt)
        if task.inputs:
            return "done"
        raise ValueError("no number")

    async with running(Doing(fail), tasks):
        outcomes = await ended(tasks, Task(constraints={"max_retries": 2}), Task(inputs={"n": 1}))
    assert outcomes == [(TaskState.FAILED, "ValueError: no number"), (TaskState.COMPLETED, "done")]
    assert attempts == [1, 2, 3, 1]


async def test_give_up_fails_the_task_whatever_retries_it_has_left(tasks: TaskManager) -> None:
    attempts = 0

    async def give_up(_: Task) -> None:
        nonlocal attempts
        attempts += 1
        raise GiveUp("the customer is gone")

    async with running(Doing(give_up), tasks):
        assert await ended(tasks, Task(constraints={"max_retries": 5})) == [(TaskState.FAILED, "the customer is gone")]
    assert attempts == 1


async def test_retry_puts_the_task_back_which_counts_as_no_attempt(tasks: TaskManager) -> None:
    calls = 0

    async def later(_: Task) -> str:
        nonlocal calls
        calls += 1
        if calls < 4:
            raise Retry(after=0.01)
        return "at last"

    async with running(Doing(later), tasks):
        assert await ended(tasks, Task(constraints={"max_attempts": 1})) == [(TaskState.COMPLETED, "at last")]


async def test_a_result_that_cannot_be_stored_fails_the_task_for_good(tasks: TaskManager) -> None:
    calls = 0

    async def unstorable(_: Task) -> object:
        nonlocal calls
        calls += 1
        return {"found": {1, 2}}

    async with running(Doing(unstorable), tasks):
        ((state, reason),) = await ended(tasks, Task(constraints={"max_retries": 5}))
    assert state is TaskState.FAILED
    assert "found: builtins.set is not plain data" in str(reason)
    assert calls == 1


async def test_as_many_tasks_as_concurrency_says_are_done_at_a_time(tasks: TaskManager) -> None:
    together = asyncio.Barrier(3)
    busy = most = 0

    async def meet(_: Task) -> None:
        nonlocal busy, most
        busy += 1
        most = max(most, busy)
        await together.wait()
        busy -= 1

    tasks.submit_many(submitted := [Task() for _ in range(9)])
    async with running(Doing(meet, concurrency=3), tasks):
        assert {state for state, _ in await ended(tasks, *submitted)} == {TaskState.COMPLETED}
    assert most == 3


@pytest.mark.parametrize("end", ["timeout", "cancel"])
async def test_work_is_cancelled_with_its_task_and_the_next_one_is_done(tasks: TaskManager, end: str) -> None:
    begun, cancelled = asyncio.Event(), asyncio.Event()

    async def hang(task: Task) -> str:
        if task.inputs:
            return "done"
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()
        return "never"

    hanging = Task(constraints={"timeout_sec": 0.5} if end == "timeout" else {})
    tasks.submit(hanging)
    async with running(Doing(hang), tasks), asyncio.timeout(PATIENCE_SEC):
        await begun.wait()
        if end == "cancel":
            tasks.cancel_task(hanging.id)
        await cancelled.wait()
        assert await ended(tasks, Task(inputs={"n": 1})) == [(TaskState.COMPLETED, "done")]
    assert hanging.state is (TaskState.FAILED if end == "timeout" else TaskState.CANCELLED)


async def test_a_plain_method_works_in_a_thread_and_does_not_hold_up_the_event_loop(tasks: TaskManager) -> None:
    go_on = threading.Event()

    class Plain(Worker):
        capabilities = ("compute",)

        def work(self, task: Task) -> str:
            assert go_on.wait(PATIENCE_SEC)
            return threading.current_thread().name

    task = Task(required_capabilities=["compute"])
    tasks.submit(task)
    async with running(Plain(Identity.generate()), tasks):
        await until(lambda: task.state is TaskState.ASSIGNED)
        go_on.set()
        ((state, result),) = await ended(tasks, task)
    assert state is TaskState.COMPLETED
    assert result != threading.main_thread().name


async def test_a_worker_that_stops_cancels_its_work_and_gives_the_task_back(tasks: TaskManager) -> None:
    begun, cancelled = asyncio.Event(), asyncio.Event()

    async def hang(_: Task) -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    task = Task()
    tasks.submit(task)
    async with running(Doing(hang), tasks), asyncio.timeout(PATIENCE_SEC):
        await begun.wait()
    assert cancelled.is_set()
    assert task.state is TaskState.PENDING


async def test_a_worker_that_is_busy_for_long_does_not_lose_its_task(tasks: TaskManager) -> None:
    end = asyncio.Event()

    async def wait(_: Task) -> str:
        await end.wait()
        return "done"

    worker = Doing(wait)
    task = Task()
    tasks.submit(task)
    async with AgentRuntime(worker, LocalTransport(worker.id), task_manager=tasks, idle_timeout_sec=0.4):
        await until(lambda: task.state is TaskState.ASSIGNED)
        await asyncio.sleep(1)
        end.set()
        assert await ended(tasks, task) == [(TaskState.COMPLETED, "done")]
    assert task.attempt == 1


@pytest.mark.guarantee("A task cannot break its")
@pytest.mark.parametrize("seed", range(examples(40)))
async def test_whatever_work_does_and_whoever_interferes_every_task_ends_and_every_worker_is_free(seed: int) -> None:
    chance = random.Random(seed)
    tasks = TaskManager()
    working: set[str] = set()

    async def misbehave(task: Task) -> str:
        assert task.id not in working, "two workers do one task at the same time"
        working.add(task.id)
        try:
            for _ in range(chance.randrange(3)):
                await asyncio.sleep(0)
            match chance.randrange(6):
                case 0:
                    raise ValueError("bad luck")
                case 1:
                    raise Retry(after=0.001)
                case 2:
                    await asyncio.Event().wait()  # until its timeout, or until somebody cancels it
                case 3:
                    raise asyncio.CancelledError  # as a library may do that was cancelled by somebody else
            return f"done {task.id}"
        finally:
            working.discard(task.id)

    workers = [Doing(misbehave, concurrency=chance.randint(1, 4)) for _ in range(3)]
    submitted = [Task(constraints={"max_retries": 2, "timeout_sec": 0.1}) for _ in range(12)]
    async with asyncio.timeout(PATIENCE_SEC), running(workers[0], tasks), running(workers[1], tasks):
        tasks.submit_many(submitted)
        async with running(workers[2], tasks):  # one that leaves early, whatever it is doing
            await asyncio.sleep(chance.random() / 50)
        tasks.cancel_task(chance.choice(submitted).id)
        for task in submitted:
            ended = await tasks.wait_async(task.id)
            assert ended.result == (f"done {task.id}" if ended.state is TaskState.COMPLETED else None)
        await until(lambda: not any(worker._jobs for worker in workers))  # nobody else can see it
        await asyncio.sleep(0)  # a job that was just cancelled ends in the next iteration of the event loop
        assert not working
