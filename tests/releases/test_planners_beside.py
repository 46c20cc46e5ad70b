"""A workflow of the previous release does a task that a planner of this release has left to others."""

import pytest

from tests.releases.side_by_side import SIDE_BY_SIDE, beside_the_previous_release, output_of

pytestmark = SIDE_BY_SIDE

PROGRAM = """
import asyncio
import os

from converge.app import Worker, current_journal
from converge.application import named_store
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.core.task import Task
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.network.transport.local import LocalTransport
from converge.runtime.loop import AgentRuntime


class Mechanic(Worker):
    durable = "strict"

    async def work(self, task):
        return await current_journal().step("repair", {}, lambda: asyncio.sleep(0, "repaired"))


async def main(tasks):
    if os.environ["SIDE"] == "new":
        agent = LLMAgent(Identity.generate(), ScriptedProvider(["[]"]), check_question=lambda _: None)
        tasks.submit(Task(id="job", objective="repair", submitted_by=agent.id, constraints={"max_attempts": 1}))
        last_event = "released"
    else:
        agent = Mechanic(Identity.generate())
        last_event = "completed"
    async with AgentRuntime(agent, LocalTransport(agent.id), task_manager=tasks), asyncio.timeout(30):
        while tasks.history("job")[-1].event != last_event:
            await asyncio.sleep(0.05)
    print(tasks.get_task("job").result)


with named_store(os.environ["CONVERGE_STORE"]).open(create=True) as store:
    asyncio.run(main(TaskManager(store)))
"""


@beside_the_previous_release
@pytest.mark.parametrize("kind", ["sqlite"])
def test_the_previous_release_does_a_task_that_a_planner_has_left(old, new):
    for side in (old, new):
        (side.folder / "repairs.py").write_text(PROGRAM, "utf-8")
    assert "releases task job for other agents" in output_of(new.run("repairs.py"))
    assert output_of(old.run("repairs.py")).strip() == "repaired"
