"""A model that replies `[]` to a task which its own agent has submitted leaves that task to other agents."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from converge.app import App, Worker, current_journal
from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent
from converge.core.decisions import ClaimTask, ReleaseTask, ReportTask
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.task import Task, TaskState
from converge.core.tools import tool
from converge.extensions.llm import Budget, LLMAgent, Reply
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.transport.local import LocalTransport
from converge.runtime.loop import AgentRuntime
from converge.testing.simulation import run_in_virtual_time
from tests.llm.agent.chatting import run

NO_LIMITS = Budget(requests_per_minute=None, calls_in_a_row=None)
OBJECT = {"type": "object"}
WAS_EMPTY = "the model gave no usable reply: it was empty"


class Model:
    """Submits `tasks` after an alarm. To a repair it gives the `replies` in their order, and then `[]`."""

    calls_functions = False

    def __init__(self, *replies, tasks=()):
        self.replies = list(replies)
        self.tasks = tasks
        self.repairs = []

    async def complete(self, messages, **_):
        await asyncio.sleep(0.02)  # long enough for the journal to note that the call has begun
        return Reply(self.answer(messages))

    def answer(self, messages):
        questions = [message.content for message in messages if message.role == "user"]
        if "alarm" in questions[-1]:
            return json.dumps([{"type": "SubmitTask", "task": task} for task in self.tasks])
        if "greet" in questions[0]:
            return "hello"
        if "repair" in questions[0]:
            self.repairs.append(messages)
            return self.replies.pop(0) if self.replies else "[]"
        return "[]"


class PlainMechanic(Agent):
    def decide(self, messages, tasks):
        return [ReportTask(task.id, "repaired") if task.assigned_to else ClaimTask(task.id) for task in tasks]


class Mechanic(Worker):
    async def work(self, task):
        return "repaired"


class DurableMechanic(Worker):
    durable = "strict"

    async def work(self, task):
        async def repair():
            return "repaired"

        return await current_journal().step("repair", {}, repair)


class CheckedPlanner(LLMAgent):
    async def decide(self, messages, tasks):
        return await super().decide(messages, tasks)


MECHANICS = {
    "agent": PlainMechanic,
    "worker": Mechanic,
    "workflow": DurableMechanic,
    "model": lambda identity: LLMAgent(identity, Model("repaired"), corrections=0),
}


def running(agent, tasks):
    return AgentRuntime(agent, LocalTransport(agent.id), task_manager=tasks)


@asynccontextmanager
async def after_alarm(planner, tasks):
    sensor = Identity.generate()
    async with running(planner, tasks), LocalTransport(sensor.fingerprint) as line:
        await line.send(Message(recipient=planner.id, payload={"alarm": 95}).sign(sensor))
        yield


def submit_as(planner, tasks, task_id="job", **fields):
    tasks.submit(Task(id=task_id, objective="repair", submitted_by=planner.id, **fields))


def events_of(tasks, task_id="job"):
    return [] if tasks.get_task(task_id) is None else [entry.event for entry in tasks.history(task_id)]


async def wait_until(condition):
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110  # the store has no event to wait for
            await asyncio.sleep(0.01)


async def ended(tasks, task_id="job"):
    await wait_until(lambda: tasks.get_task(task_id).state.is_final)
    return tasks.get_task(task_id)


async def result_from(mechanic, tasks):
    async with running(mechanic(Identity.generate()), tasks):
        return (await ended(tasks)).result


def outcome_of(planner, **fields):
    """Return the task that `planner` has submitted, after it had a minute for it."""

    async def main():
        tasks = TaskManager()
        tasks.submit(Task(id="job", objective="repair", **{"submitted_by": planner.id, **fields}))
        async with running(planner, tasks):
            await asyncio.sleep(60)
        return tasks.get_task("job")

    return run_in_virtual_time(main())


@pytest.mark.soak_except("agent-CheckedPlanner", "worker-CheckedPlanner", "workflow-LLMAgent", "model-LLMAgent")
@pytest.mark.parametrize("planner_class", [LLMAgent, CheckedPlanner])
@pytest.mark.parametrize("mechanic", MECHANICS)
def test_any_other_agent_does_the_task_that_a_planner_has_submitted(me, planner_class, mechanic, caplog):
    model = Model(tasks=[{"id": "job", "objective": "repair"}])
    tasks = TaskManager()

    async def main():
        async with after_alarm(planner_class(me, model), tasks):
            await asyncio.sleep(200)
            assert events_of(tasks) == ["submitted", "claimed", "released"]
            assert not tasks.store.list("journal:")
            assert await result_from(MECHANICS[mechanic], tasks) == "repaired"

    run_in_virtual_time(main())
    assert len(model.repairs) == 1
    assert caplog.text.count("releases task job for other agents") == 1


async def test_the_release_uses_up_no_attempt_and_outlasts_a_restart(me, tmp_path):
    model = Model()
    with SQLiteStore(tmp_path / "tasks.db") as store:
        tasks = TaskManager(store)
        planner = LLMAgent(me, model)
        submit_as(planner, tasks, constraints={"max_attempts": 1, "max_retries": 0})
        async with running(planner, tasks):
            await wait_until(lambda: "released" in events_of(tasks))

    with SQLiteStore(tmp_path / "tasks.db") as store:
        tasks = TaskManager(store)
        tasks.submit(Task(id="later", objective="greet"))
        async with running(LLMAgent(me, model), tasks):
            assert (await ended(tasks, "later")).result == "hello"
            assert not tasks.claim(planner.id, "job")
            assert await result_from(DurableMechanic, tasks) == "repaired"
    assert len(model.repairs) == 1


@pytest.mark.parametrize(
    ("planner_class", "concurrency"),
    [pytest.param(LLMAgent, 1, marks=pytest.mark.soak), (LLMAgent, 8), (CheckedPlanner, 1)],
)
def test_a_planner_goes_on_behind_pages_of_tasks_that_it_has_left(me, planner_class, concurrency):
    model = Model()
    planner = planner_class(me, model, concurrency=concurrency, budget=NO_LIMITS)
    tasks = TaskManager()
    task_ids = [f"job-{number}" for number in range(70)]

    async def main():
        for task_id in task_ids:
            submit_as(planner, tasks, task_id)
        async with running(planner, tasks):
            for later_id in ("soon", "much later"):
                await asyncio.sleep(100)
                tasks.submit(Task(id=later_id, objective="greet"))
                assert (await ended(tasks, later_id)).result == "hello"
            async with running(Mechanic(Identity.generate()), tasks):
                assert {(await ended(tasks, task_id)).result for task_id in task_ids} == {"repaired"}

    run_in_virtual_time(main())
    assert len(model.repairs) == len(task_ids)


def test_the_steps_of_its_checks_go_with_the_journal(me):
    planner = LLMAgent(me, Model(), check_question=lambda _: "repair nothing")
    model = Model("repaired")
    tasks = TaskManager()

    async def main():
        submit_as(planner, tasks)
        async with running(planner, tasks):
            await wait_until(lambda: "released" in events_of(tasks))
        return await result_from(lambda identity: LLMAgent(identity, model, check_question=lambda _: None), tasks)

    assert run_in_virtual_time(main()) == "repaired"
    assert "nothing" not in str(model.repairs[0][-1])


def test_others_get_a_task_whose_planner_has_stopped_before_the_release(me):
    class LosesReleases(LLMAgent):
        async def _do(self, attempt):
            assert isinstance(await super()._do(attempt), ReleaseTask)
            await asyncio.Future()

    planner = LosesReleases(me, Model())
    tasks = TaskManager()

    async def main():
        submit_as(planner, tasks)
        async with running(planner, tasks):
            await asyncio.sleep(1)
        assert "released" not in events_of(tasks)
        return await result_from(DurableMechanic, tasks)

    assert run_in_virtual_time(main()) == "repaired"


def test_a_planner_that_was_stopped_in_its_call_leaves_the_task_after_its_restart(me):
    class Hanging:
        async def complete(self, messages, **_):
            await asyncio.Future()

    planner = LLMAgent(me, Hanging())
    tasks = TaskManager()

    async def main():
        submit_as(planner, tasks)
        async with running(planner, tasks):
            await wait_until(lambda: tasks.store.list("journal:"))
        async with running(LLMAgent(me, Model()), tasks):
            await wait_until(lambda: "released" in events_of(tasks))
        assert not tasks.store.list("journal:")
        return await result_from(DurableMechanic, tasks)

    assert run_in_virtual_time(main()) == "repaired"


@pytest.mark.parametrize("fields", [{"outputs": OBJECT}, {"required_capabilities": ["repairs"]}])
def test_neither_a_schema_that_rejects_the_reply_nor_a_capability_keeps_the_task(me, fields):
    planner = LLMAgent(me, Model())
    planner.capabilities = ["repairs"]
    assert outcome_of(planner, **fields).state is TaskState.PENDING


@pytest.mark.parametrize("planner_class", [LLMAgent, CheckedPlanner])
@pytest.mark.parametrize("fields", [{"submitted_by": "somebody else"}, {"required_capabilities": ["planner"]}])
def test_the_task_of_somebody_else_and_one_that_names_the_agent_fail(me, planner_class, fields):
    planner = planner_class(me, Model())
    planner.name = "planner"
    planner.capabilities = ["planner"]
    assert outcome_of(planner, **fields).error == WAS_EMPTY


@pytest.mark.parametrize("planner_class", [LLMAgent, CheckedPlanner])
@pytest.mark.parametrize("first_reply", ["", json.dumps([{"type": "InvokeTool", "tool_name": "look", "params": {}}])])
def test_a_later_reply_fails_the_task(me, planner_class, first_reply):
    @tool
    async def look() -> str:
        """Look at the machine."""
        return "broken"

    planner = planner_class(me, Model(first_reply), tools=[look])
    assert outcome_of(planner).error == WAS_EMPTY


@pytest.mark.parametrize(
    ("result_type", "outputs", "result"), [(list[int], None, []), (None, {"type": "array"}, []), (str, None, "[]")]
)
def test_a_valid_result_completes_the_task(me, result_type, outputs, result):
    assert outcome_of(LLMAgent(me, Model(), result=result_type), outputs=outputs).result == result


def test_a_task_keeps_a_journal_that_has_an_effect(me):
    class Booking(LLMAgent):
        async def work(self, task):
            await current_journal().step("book", {}, lambda: asyncio.sleep(0))
            return await super().work(task)

    assert outcome_of(Booking(me, Model())).error == WAS_EMPTY


@pytest.mark.parametrize(("required", "state"), [("repairs", TaskState.PENDING), ("planner", TaskState.FAILED)])
def test_an_agent_of_an_app_leaves_the_tasks_that_do_not_name_it(required, state):
    class Planner(LLMAgent):
        capabilities = ("repairs",)

    app = App(MemoryStore())
    planner = app.add("planner", Planner, Model())

    async def main():
        greeting = planner.submit("greet")
        await greeting
        planner_id = app.tasks.get_task(greeting.id).assigned_to
        app.tasks.submit(Task(id="job", objective="repair", required_capabilities=[required], submitted_by=planner_id))
        await asyncio.sleep(60)
        assert "claimed" in events_of(app.tasks)
        return app.tasks.get_task("job").state

    assert run(app, main) is state
