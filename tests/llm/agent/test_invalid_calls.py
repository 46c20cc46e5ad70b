"""Nobody is asked to approve a call whose arguments its tool would not accept. Time is virtual."""

import asyncio
from typing import Annotated

import pytest
from pydantic import AfterValidator

from converge.app import App, current_call, current_journal, tool
from converge.coordination.approvals import Approvals
from converge.core.decisions import InvokeTool
from converge.extensions.llm import LLMAgent
from tests.llm.agent.test_grants import Model


class Clerk(LLMAgent):
    needs_approval = ("InvokeTool:cancel",)


@pytest.fixture
def app(converge_sandbox):
    return App()


async def cancel(order: int) -> str:
    """Cancel an order."""
    return "cancelled"


async def approve_all(app):
    """Approve each request as it comes, and return the arguments of all."""
    approvals = Approvals(app.tasks.store)
    asked = []
    for _ in range(3):
        await asyncio.sleep(30)
        for request in approvals.waiting():
            asked.append(request.decision["params"])
            approvals.approve(request.id, by="bea")
    return asked


@pytest.mark.soak_except("tool-grant1", "tool-grant3", "task-grant0", "workflow-grant2")
@pytest.mark.parametrize("grant", [{}, {"user": "ann"}, {"may": ["cancel"]}, {"may": {"cancel": {"order": 7}}}])
@pytest.mark.parametrize("kind", ["tool", "task", "workflow"])
async def test_the_model_is_told_of_invalid_arguments_and_nobody_is_asked(app, kind, grant):
    declare = {"tool": tool, "task": app.task, "workflow": app.workflow}[kind]
    model = Model(("cancel", {"order": "#7"}), ("cancel", {"order": 7}))
    desk = app.add("desk", Clerk, model, tools=[declare(cancel)])
    async with app:
        handle = desk.options(**grant).submit("Go.")
        assert await approve_all(app) == [{"order": 7}]
        _, invalid, valid = (await handle).split(" | ")
    assert "order" in invalid
    assert "cancelled" in valid


async def test_a_tool_that_is_not_listed_tells_nothing_of_its_parameters(app):
    desk = app.add("desk", Clerk, Model(("cancel", {"order": "#7"})), tools=[tool(cancel)])
    async with app:
        told = await desk.options(may=[]).ask("Go.")
    assert "does not allow cancel" in told


async def test_a_hidden_input_is_not_missing(app):
    @tool
    async def cancel(order: int, token: str) -> str:
        """Cancel an order."""
        return "cancelled"

    desk = app.add("desk", Clerk, Model(("cancel", {"order": 7})), tools=[cancel], hidden=["token"])
    async with app:
        handle = desk.submit("Go.", token="a long secret")
        assert len(await approve_all(app)) == 1
        assert "cancelled" in await handle


async def test_a_person_is_asked_if_a_validator_works_only_within_its_tool(app):
    def own_order(order):
        return {"cancel": order}[current_call().tool]

    @tool
    async def cancel(order: Annotated[int, AfterValidator(own_order)]) -> str:
        """Cancel an order."""
        return "cancelled"

    desk = app.add("desk", Clerk, Model(("cancel", {"order": 7})), tools=[cancel])
    async with app:
        handle = desk.submit("Go.")
        assert await approve_all(app) == [{"order": 7}]
        assert "cancelled" in await handle


async def test_a_request_outlasts_a_deploy_that_makes_its_arguments_invalid(app):
    @tool(name="cancel")
    async def stricter(order: str) -> str:
        """Cancel an order."""
        return "cancelled"

    class Scripted(Clerk):
        async def work(self, task):
            agents.append(self)
            outcome = await current_journal().execute(InvokeTool("cancel", {"order": 7}), key="1")
            return outcome.error

    agents = []
    desk = app.add("desk", Scripted, Model(), tools=[tool(cancel)])
    async with app:
        handle = desk.submit("Go.")
        await asyncio.sleep(30)
        agents[0].context.tools.take([stricter])
        assert await approve_all(app) == [{"order": 7}]
        assert "its values differ from those that were approved" in await handle
