"""When the harness's capabilities are refused, or warned of. `make frameworks` tries each real one."""

import pytest
from pydantic_ai import Agent
from pydantic_ai.capabilities import AbstractCapability, CombinedCapability

from converge.app import App, TaskFailed
from converge.pydantic_ai import durable
from converge.runtime.errors import ConfigError


class Planning(AbstractCapability):
    """Stands in for the harness's class, which is known by its name and its package."""

    __module__ = "pydantic_ai_harness.planning._capability"
    store = None


class MyPlanning(Planning):
    pass


class InMemoryPlanStore:
    __module__ = "pydantic_ai_harness.planning._store"


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize(
    "make", [Planning, MyPlanning, lambda: CombinedCapability([Planning().prefix_tools("my")]).prefix_tools("our")]
)
@pytest.mark.parametrize("given_to", ["agent", "run"])
async def test_the_start_refuses_state_that_an_approval_would_lose(make, given_to):
    app = App("memory")
    agent = Agent("test", capabilities=[make()] if given_to == "agent" else [])
    app.add("clerk", agent, run={"capabilities": [make()]} if given_to == "run" else {})
    with pytest.raises(ConfigError, match="clerk: Planning forgets its plan after an approval or a crash; give it"):
        async with app:
            pass


async def test_the_start_warns_once_of_state_that_only_a_crash_would_lose(caplog):
    planning = Planning()
    planning.store = InMemoryPlanStore()
    app = App("memory")
    clerk = app.add("clerk", Agent("test", capabilities=[planning]), count=2)
    async with app:
        await clerk.ask("Go.")
    (warning,) = warnings_in(caplog)
    assert ": Planning forgets its plan after a crash or on another worker; give it store_resolver=" in warning


async def test_a_workflow_refuses_it_at_each_run():
    app, agent = App("memory"), Agent("test", name="clerk", capabilities=[Planning()])

    @app.workflow
    async def answer() -> str:
        return (await durable(agent).run("Go.")).output

    async with app:
        for _ in range(2):
            with pytest.raises(TaskFailed, match=r"durable\(clerk\): Planning forgets its plan"):
                await answer.submit()


async def test_a_lasting_store_and_a_namesake_of_another_package_get_no_warning(caplog):
    lasting = Planning()
    lasting.store = object()
    namesake = type("Planning", (AbstractCapability,), {"__module__": __name__})()
    app = App("memory")
    clerk = app.add("clerk", Agent("test", capabilities=[lasting, namesake]))
    async with app:
        await clerk.ask("Go.")
    assert warnings_in(caplog) == []
