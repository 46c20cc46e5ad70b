"""When and how often the harness's capabilities are warned of. `make frameworks` tries each real one."""

import pytest
from pydantic_ai import Agent
from pydantic_ai.capabilities import AbstractCapability, CombinedCapability

from converge.app import App
from converge.pydantic_ai import durable


class Planning(AbstractCapability):
    """Stands in for the harness's class, which is known by its name and its package."""

    __module__ = "pydantic_ai_harness.planning._capability"
    store = None


class MyPlanning(Planning):
    pass


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize(
    "make", [Planning, MyPlanning, lambda: CombinedCapability([Planning().prefix_tools("my")]).prefix_tools("our")]
)
@pytest.mark.parametrize("given_to", ["agent", "run"])
async def test_the_start_warns_once_for_all_copies_of_an_agent(make, given_to, caplog):
    app = App("memory")
    agent = Agent("test", capabilities=[make()] if given_to == "agent" else [])
    clerk = app.add("clerk", agent, count=2, run={"capabilities": [make()]} if given_to == "run" else {})
    async with app:
        await clerk.ask("Go.")
    (warning,) = warnings_in(caplog)
    assert warning.startswith("clerk")
    assert ": Planning forgets its plan after an approval or a crash; give it store_resolver=" in warning


async def test_a_workflow_warns_only_at_its_first_run(caplog):
    app, agent = App("memory"), Agent("test", name="clerk", capabilities=[Planning()])

    @app.workflow
    async def answer() -> str:
        return (await durable(agent).run("Go.")).output

    async with app:
        await answer.submit()
        await answer.submit()
    (warning,) = warnings_in(caplog)
    assert warning.startswith("durable(clerk): Planning forgets its plan")


async def test_a_lasting_store_and_a_namesake_of_another_package_get_no_warning(caplog):
    lasting = Planning()
    lasting.store = object()
    namesake = type("Planning", (AbstractCapability,), {"__module__": __name__})()
    app = App("memory")
    clerk = app.add("clerk", Agent("test", capabilities=[lasting, namesake]))
    async with app:
        await clerk.ask("Go.")
    assert warnings_in(caplog) == []
