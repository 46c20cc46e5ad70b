"""No task stays with an agent that fails at it, hangs, forgets it or cannot store its result."""

import asyncio
import datetime
import logging
import threading
import time
from typing import Any
lazy from collections.abc import Iterable, Sequence

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent
from converge.core.decisions import CancelTask, ClaimTask, FailTask, ReleaseTask, ReportTask, SendMessage, SubmitTask
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.task import Task, TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.observability.logging import TextFormatter
from converge.policy.safety import ActionPolicy
from converge.runtime.loop import Inbox
from converge.testing.simulation import run_in_virtual_time
from tests.core.runtime.conftest import PATIENCE_SEC, Scripted, World, until
lazy from converge.core.decisions import Decision
lazy from converge.core.store import Write
lazy from converge.runtime.loop import AgentRuntime

pytestmark = pytest.mark.quick


class Reviewer(Agent):
    """The worker of a beginner: reports what it holds, then claims the next task."""

    def __init__(self, *, greedy: bool = False) -> None:
        super().__init__(Identity.generate())
        self.greedy = greedy
        self.worked: list[str] = []

    def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
        mine = [task for task in tasks if task.assigned_to == self.id]
        free = [task for task in tasks if task.assigned_to is None]
        return [ReportTask(task.id, self.work(task)) for task in mine] + [
            ClaimTask(task.id) for task in free[: None if self.greedy else 1]
        ]

    def work(self, task: Task) -> Any:
        self.worked.append(task.id)
        return 100 / task.inputs["n"]  # type: ignore[operator]  # the test gives numbers


async def ended(tasks: TaskManager, task_id: str) -> Task:
    return await tasks.wait_async(task_id, timeout=PATIENCE_SEC)


@pytest.mark.parametrize("greedy", [False, True], ids=["one at a time", "all at once"])
async def test_an_exception_is_a_failed_attempt_of_the_task_it_was_about(world: World, greedy: bool) -> None:
    tasks = TaskManager()
    numbers = {"good": 1, "bad": 0, "better": 2, "worse": 0, "best": 4}
    tasks.submit_many([Task(id=name, inputs={"n": n}) for name, n in numbers.items()])
    await world.started(Reviewer(greedy=greedy), task_manager=tasks)
    for name, n in numbers.items():
        task = await ended(tasks, name)
        if n:
            assert task.result == 100 / n
        else:
            assert task.state is TaskState.FAILED
            assert task.error == "ZeroDivisionError: division by zero"


async def test_an_exception_that_comes_again_and_again_has_its_traceback_in_the_log_once(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    class Broken(Agent):
        def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
            raise ValueError("boom")

    agent = Broken(Identity.generate())
    await world.started(agent)
    await until(lambda: len(caplog.records) > 1)
    first, second = caplog.records[:2]
    assert first.getMessage() == f"{agent.name} failed (1 in a row): ValueError: boom"
    assert second.getMessage() == f"{agent.name} failed (2 in a row): ValueError: boom"
    assert (first.exc_text or "").endswith("ValueError: boom")
    assert second.exc_text is None


async def test_max_retries_counts_the_exceptions(world: World) -> None:
    tasks, agent = TaskManager(), Reviewer()
    tasks.submit(Task(id="bad", inputs={"n": 0}, constraints={"max_retries": 2}))
    await world.started(agent, task_manager=tasks)
    assert (await ended(tasks, "bad")).state is TaskState.FAILED
    assert agent.worked == ["bad"] * 3


async def started_holding(world: World, agent: Agent, tasks: TaskManager, task: Task, messages: int) -> AgentRuntime:
    """The runtime of an agent whose first call of `decide` is shown a task that it holds and so many messages."""
    peer, inbox = await world.peer(), Inbox()
    for n in range(messages):
        await inbox.push(peer.message(agent.id, n))
    tasks.submit(task)
    assert tasks.claim(agent.id, task.id)
    return await world.started(agent, task_manager=tasks, inbox=inbox)


async def test_a_task_that_fails_beside_messages_costs_no_message(world: World) -> None:
    class Reader(Reviewer):
        def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
            decisions = super().decide(messages, tasks)
            heard.extend(message.payload["n"] for message in messages)
            return decisions

    heard: list[Any] = []
    tasks = TaskManager()
    runtime = await started_holding(world, Reader(), tasks, Task(id="bad", inputs={"n": 0}), 3)
    assert (await ended(tasks, "bad")).state is TaskState.FAILED
    await until(lambda: sorted(heard) == [0, 1, 2])
    assert runtime.dead_letters == ()


async def test_a_pending_task_that_an_agent_cannot_even_look_at_keeps_no_other_waiting(world: World) -> None:
    class Picky(Reviewer):
        def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
            wanted = [task for task in tasks if task.inputs["n"]]
            return super().decide(messages, wanted)

    tasks = TaskManager()
    tasks.submit_many([Task(id="malformed"), *(Task(id=f"t{n}", inputs={"n": n}) for n in range(1, 5))])
    await world.started(Picky(), task_manager=tasks)
    for n in range(1, 5):
        assert (await ended(tasks, f"t{n}")).result == 100 / n


async def test_work_ends_at_its_timeout_and_the_agent_takes_the_next_task(world: World) -> None:
    cancelled: list[str] = []

    class Sleeper(Agent):
        async def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
            for task in tasks:
                if task.assigned_to == self.id:
                    try:
                        await asyncio.sleep(task.inputs["seconds"])  # type: ignore[arg-type]  # the test gives numbers
                    except asyncio.CancelledError:
                        cancelled.append(task.id)
                        raise
                    return [ReportTask(task.id, "done")]
            return [ClaimTask(task.id) for task in tasks[:1]]

    tasks = TaskManager()
    runtime = await world.started(Sleeper(Identity.generate()), task_manager=tasks)
    tasks.submit(Task(id="hangs", inputs={"seconds": 3600}, constraints={"timeout_sec": 0.2, "max_retries": 1}))
    assert (await ended(tasks, "hangs")).error == "timed out after 0.2 s"
    tasks.submit(Task(id="good", inputs={"seconds": 0}))
    assert (await ended(tasks, "good")).result == "done"
    assert cancelled == ["hangs", "hangs"]
    assert runtime.is_healthy()


async def test_cancelling_a_task_ends_the_work_on_it_and_the_messages_are_shown_again(world: World) -> None:
    tasks, agent = TaskManager(), Scripted(lambda *_: asyncio.sleep(3600))
    await started_holding(world, agent, tasks, Task(id="t"), 2)
    await agent.called(1)
    assert tasks.cancel_task("t")
    await agent.called(3)
    assert agent.payloads[0] == [0, 1]
    assert sorted(n for payloads in agent.payloads[1:] for n in payloads) == [0, 1]
    assert all(shown == [] for _, shown, _ in agent.shown[1:])


async def test_the_log_says_what_ended_an_attempt_although_another_has_begun(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    tasks, agent = TaskManager(), Scripted(lambda *_: asyncio.sleep(3600))
    await started_holding(world, agent, tasks, Task(id="t", constraints={"max_retries": 1}), 1)
    await agent.called(1)
    tasks.fail_task("t", "too slow", agent_id=agent.id)
    assert tasks.claim("other", "t")
    await until(lambda: "was cancelled" in caplog.text)
    assert "its work on task t was cancelled: too slow" in caplog.text


async def test_a_timeout_is_not_logged_under_the_name_of_the_first_agent_of_the_node(
    world: World, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(caplog.handler, "formatter", TextFormatter())
    tasks, agent = TaskManager(), Scripted(lambda *_: asyncio.sleep(3600))
    await started_holding(world, agent, tasks, Task(id="t", constraints={"timeout_sec": 0.1}), 1)
    await until(lambda: "task_manager: " in caplog.text)
    assert "ERROR    converge.coordination.task_manager: " in caplog.text


async def test_a_result_that_can_never_be_stored_fails_the_task_once(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    class Dated(Reviewer):
        def work(self, task: Task) -> Any:
            self.worked.append(task.id)
            return {"at": datetime.datetime.now(datetime.UTC)}

    tasks, agent = TaskManager(), Dated()
    tasks.submit(Task(id="t", constraints={"max_retries": 5}))
    await world.started(agent, task_manager=tasks)
    task = await ended(tasks, "t")
    assert task.state is TaskState.FAILED
    assert "datetime" in str(task.error)
    assert agent.worked == ["t"]
    [record] = [one for one in caplog.records if "ReportTask" in one.getMessage()]
    assert record.levelno == logging.WARNING
    assert all(part in record.getMessage() for part in (agent.name, "task t", "datetime"))


async def test_a_report_that_a_policy_refuses_does_not_keep_the_task_for_ever(world: World) -> None:
    tasks = TaskManager()
    tasks.submit(Task(id="t", inputs={"n": 1}))
    policy = (None, ActionPolicy(["ClaimTask"]))
    await world.started(Reviewer(), task_manager=tasks, executor_kwargs={"safety_policy": policy})
    assert "does not allow ReportTask" in str((await ended(tasks, "t")).error)


async def test_an_agent_hears_at_once_of_a_task_that_cannot_be_submitted(world: World) -> None:
    bad = [SubmitTask(Task(inputs={"at": datetime.date(2026, 1, 1)}))]  # type: ignore[dict-item]  # that is the point
    agent = Scripted(*[bad] * 100)
    await world.started(agent, task_manager=TaskManager())
    await agent.called(2)
    assert agent.shown[1][2][0].status == "failed"
    await asyncio.sleep(0.05)
    assert agent.calls == 2, "it is told once"


class FullDisk(MemoryStore):
    """Has no room for tasks that end while `full`."""

    full = True

    def compare_and_set(self, key: str, value: Any, expected: int) -> int:
        self._check_room(key, value)
        return super().compare_and_set(key, value, expected)

    def compare_and_set_many(self, writes: Iterable[Write]) -> list[int | None]:
        writes = [*writes]
        for write in writes:
            self._check_room(write.key, write.value)
        return super().compare_and_set_many(writes)

    def _check_room(self, key: str, value: Any) -> None:
        if self.full and key.startswith("task:") and value["state"] in ("completed", "failed"):
            raise OSError(28, "No space left on device")


@pytest.mark.soak
async def test_a_result_waits_for_room_on_the_disk_and_nothing_else_is_done_twice(world: World) -> None:
    store, peer = FullDisk(), await world.peer()
    tasks = TaskManager(store)
    tasks.submit(Task(id="t"))
    told = SendMessage(Message(recipient=peer.id, payload={"n": "done"}))
    agent = Scripted([ClaimTask("t")], [told, ReportTask("t", 1)])
    await world.started(agent, task_manager=tasks)
    await agent.called(3)
    await peer.hear()
    _, shown, outcomes = agent.shown[2]
    assert [(outcome.status, "No space left" in str(outcome.error)) for outcome in outcomes] == [
        ("done", False),
        ("waiting", True),
    ]
    assert shown == [], "the work is done, so the agent is not asked for it again"
    store.full = False
    assert (await ended(tasks, "t")).result == 1
    await until(lambda: [outcome.status for outcome in agent.outcomes] == ["done"])
    assert agent.calls == 3


def test_a_busy_agent_ends_its_tasks_as_soon_as_there_is_room_on_the_disk() -> None:
    class Busy(Reviewer):
        def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
            self.context.call_again(0.2)
            return super().decide(messages, tasks)

    async def work() -> None:
        world, store = World(), FullDisk()
        tasks = TaskManager(store)
        tasks.submit_many([Task(id="good", inputs={"n": 1}), Task(id="bad", inputs={"n": 0})])
        await world.started(worker := Busy(), task_manager=tasks)
        await asyncio.sleep(5)
        assert sorted(worker.worked) == ["bad", "good"], "nothing is done twice"
        store.full = False
        await asyncio.sleep(5)
        assert [task and task.state for task in map(tasks.get_task, ("good", "bad"))] == [
            TaskState.COMPLETED,
            TaskState.FAILED,
        ]
        await world.close()

    run_in_virtual_time(work())


async def test_an_agent_gives_up_puts_back_and_cancels_by_decisions(world: World) -> None:
    tasks = TaskManager()
    tasks.submit_many([Task(id=name, constraints={"max_retries": 3}) for name in ("hopeless", "later", "useless")])
    agent = Scripted(
        [ClaimTask("hopeless"), ClaimTask("later"), CancelTask("useless", "nobody needs it")],
        [FailTask("hopeless", "no such customer", retry=False), ReleaseTask("later", after_sec=3600)],
    )
    await world.started(agent, task_manager=tasks)
    assert (await ended(tasks, "hopeless")).error == "no such customer"
    assert (await ended(tasks, "useless")).error == f"cancelled by {agent.id}: nobody needs it"
    await until(lambda: (task := tasks.get_task("later")) is not None and task.state is TaskState.PENDING)
    assert tasks.list_pending_tasks() == []


def test_a_task_that_its_agent_forgets_is_seen_to_be_idle_and_taken_from_it() -> None:
    async def forget() -> None:
        world, tasks = World(), TaskManager()
        tasks.submit(Task(id="t"))
        runtime = await world.started(Scripted([ClaimTask("t")]), task_manager=tasks, idle_timeout_sec=600)
        await asyncio.sleep(5)
        assert (runtime.status().task_id, runtime.status().idle_since) == ("t", None)
        await asyncio.sleep(60)
        assert runtime.status().idle_since == pytest.approx(time.time() - 65, abs=1)
        await asyncio.sleep(600)
        assert (await ended(tasks, "t")).error == "held for 600 s without a sign of work"
        assert runtime.status().task_id is None
        await world.close()

    run_in_virtual_time(forget())


def test_a_task_is_taken_from_an_agent_that_works_on_others_only() -> None:
    async def forget() -> None:
        world, tasks = World(), TaskManager()
        tasks.submit(Task(id="forgotten"))

        class Busy(Scripted):
            async def decide(self, messages: list[Message], tasks: list[Task]) -> Any:
                held = [ReportTask(task.id, 1) for task in tasks if task.assigned_to == self.id and task.inputs]
                return held or [ClaimTask(task.id) for task in tasks if task.assigned_to is None]

        await world.started(Busy(), task_manager=tasks, idle_timeout_sec=60)
        for n in range(1, 15):
            tasks.submit(Task(inputs={"n": n}))
            await asyncio.sleep(5)
        task = tasks.get_task("forgotten")
        assert task is not None
        assert task.error == "held for 60 s without a sign of work"
        await world.close()

    run_in_virtual_time(forget())


async def test_work_in_the_background_wakes_its_agent_from_any_thread(world: World) -> None:
    agent = Scripted()
    await world.started(agent)
    await agent.called(1)
    threading.Thread(target=agent.context.wake).start()
    await agent.called(2)


async def test_a_lead_that_always_submits_a_task_is_not_called_in_a_circle(world: World) -> None:
    tasks = TaskManager()
    lead = Scripted(*[lambda *_: [SubmitTask(Task(inputs={"n": 1}))]] * 1000)
    await world.started(lead, task_manager=tasks)
    await world.started(worker := Reviewer(), task_manager=tasks)
    await until(lambda: len(worker.worked) >= 2)
    await asyncio.sleep(0.1)
    assert lead.calls <= 3


async def test_tasks_that_nobody_wants_hide_no_others(world: World) -> None:
    class Counter(Reviewer):
        def decide(self, messages: list[Message], tasks: list[Task]) -> Sequence[Decision]:
            return super().decide(messages, [task for task in tasks if task.objective == "count"])

    tasks = TaskManager()
    tasks.submit_many([Task(objective="translate into Klingon") for _ in range(300)])
    for _ in range(3):
        await world.started(Counter(), task_manager=tasks)
    for n in range(1, 4):
        tasks.submit(Task(id=f"t{n}", objective="count", inputs={"n": n}))
        await ended(tasks, f"t{n}")


async def test_an_agent_that_was_woken_takes_no_turn_once_it_is_told_to_stop(world: World) -> None:
    agent = Scripted()
    runtime = await world.started(agent)
    await agent.called(1)
    agent.context.wake()
    runtime.begin_stop()
    await runtime.wait_stopped()
    assert agent.calls == 1
