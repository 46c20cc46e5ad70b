"""Whatever is durable is a workflow, unless its class says that it is the loop of an agent."""

import asyncio

import pytest

from converge.adapters import AgentSteps, AgentTraits
from converge.app import App, TaskFailed, Worker, current_call, current_journal, receive
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import StoreView

pytestmark = pytest.mark.timeout(20)


def test_undoes_says_to_write_compensate():
    with pytest.raises(TypeError, match="Write compensate="):
        App().step(undoes=())


@pytest.mark.parametrize("durable", [True, "strict"])
async def test_any_yes_makes_a_workflow(durable):
    app = App(MemoryStore())

    @app.task(durable=durable)
    async def fail() -> None:
        await current_journal().step("look", {}, lambda: asyncio.sleep(0))
        raise ValueError("no")

    async with app.workers():
        handle = fail.submit()
        with pytest.raises(TaskFailed):
            await handle
        assert StoreView(app.tasks.store).task(handle.id).has_workflow_journal


@pytest.mark.parametrize("is_schedule_above", [True, False])
async def test_every_and_workflow_make_one_scheduled_workflow(is_schedule_above):
    app = App(MemoryStore())
    has_run = asyncio.Event()
    tries = []

    async def nightly() -> None:
        current_journal()
        tries.append(current_call().task_id)
        if tries.count(tries[-1]) == 1:
            raise ConnectionError("not yet")
        has_run.set()

    schedule = app.every(1, concurrency=1)
    workflow = app.workflow(retries=1, backoff=0)
    schedule(workflow(nightly)) if is_schedule_above else workflow(schedule(nightly))
    async with app.workers():
        await has_run.wait()


def test_a_workflow_above_a_schedule_cannot_rename_it():
    app = App()

    async def nightly() -> None: ...

    with pytest.raises(TypeError, match=r"put @app\.every on top"):
        app.workflow(name="batch")(app.every(60)(nightly))


class Deploy:
    """Runs a loop that makes the steps in `before`, waits for an event, and pays; after a deploy, those in `after`."""

    def __init__(self):
        self.store = MemoryStore()
        self.effects = []

    def agent_with(self, steps):
        effects = self.effects
        self.is_waiting = is_waiting = asyncio.Event()

        async def do(name, purpose="effect"):
            async def body():
                effects.append(name)

            await AgentSteps().step(name, body, key=name, purpose=purpose)

        class Loop(Worker):
            converge_traits = AgentTraits()
            durable = True

            async def work(self, task):
                for name, purpose in steps.items():
                    await do(name, purpose)
                is_waiting.set()
                await receive("go")
                await do("pay")

        self.app = App(self.store)
        return self.app.add("loop", Loop)

    async def run(self, before, after):
        agent = self.agent_with(before)
        async with self.app.workers():
            task_id = (await agent.submit("work").stored()).id
            await self.is_waiting.wait()
            await asyncio.sleep(0.05)
        agent = self.agent_with(after)
        async with self.app.workers():
            await agent.handle(task_id).send("go")
            await agent.handle(task_id)


async def test_a_deploy_may_add_and_remove_the_hooks_of_an_agent():
    deploy = Deploy()
    await deploy.run({"old": "hook", "tool": "effect"}, {"tool": "effect", "new": "hook", "note": "bookkeeping"})
    assert deploy.effects == ["old", "tool", "new", "note", "pay"]


@pytest.mark.parametrize("name", ["tool", "recall", "grant"])
async def test_any_other_change_fails_the_task_of_an_agent_before_a_new_effect(name):
    deploy = Deploy()
    with pytest.raises(TaskFailed, match=f"cannot go on from its recorded calls: .* other where .* called {name}"):
        await deploy.run({name: "effect"}, {"other": "effect"})
    assert deploy.effects == [name]
