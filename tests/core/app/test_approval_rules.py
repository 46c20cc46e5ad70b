"""Rules for approval where no model is involved: their definition, compensations, and agents without a journal."""

from functools import partial

import pytest

from converge.app import App, GiveUp, TaskFailed, current_journal, tool
from converge.coordination.approvals import Approvals
from converge.core.agent import Agent
from converge.core.decisions import InvokeTool
from tests.mcp.conftest import eventually


async def refund(euros: int, days: int = 10) -> str:
    return f"{euros} in {days}"


async def is_large(euros):
    return euros > 100


async def approve_next(app):
    approvals = Approvals(app.tasks.store)
    await eventually(approvals.waiting)
    (request,) = approvals.waiting()
    approvals.approve(request.id, by="carol")
    return request.decision["params"]


@pytest.mark.parametrize("mark", [tool, App("memory").step], ids=["tool", "step"])
@pytest.mark.parametrize(
    ("rule", "text"),
    [
        (lambda euro: True, "takes 'euro', which it does not have. Did you mean 'euros'?"),
        (lambda euro=0: True, "takes 'euro'"),
        (lambda *values: True, "by name"),
        (is_large, "is async"),
        (bool, "approval must be True, False or a"),
        ("yes", "approval must be True, False or a"),
        (None, "approval must be True, False or a"),
    ],
)
def test_a_rule_that_could_never_be_called_is_refused(mark, rule, text):
    with pytest.raises(TypeError, match=text):
        mark(approval=rule)(refund)


def test_a_marked_tool_gets_no_second_rule():
    with pytest.raises(TypeError, match="mark it in one place"):
        tool(approval=lambda euros: False)(tool(approval=True)(refund))


@pytest.mark.parametrize(
    "rule", [partial(lambda euros, limit: euros > limit, limit=100), lambda **values: values["euros"] > 100]
)
async def test_outside_a_workflow_a_step_runs_only_if_its_rule_asks_nobody(rule):
    step = App("memory").step(approval=rule)(refund)
    assert await step(5) == "5 in 10"
    with pytest.raises(GiveUp, match="needs approval"):
        await step(500)


async def test_the_journal_does_not_take_a_function_for_true():
    app = App("memory")

    @app.workflow(retries=0)
    async def order() -> None:
        await current_journal().step("refund", {"euros": 5}, partial(refund, 5), approval=lambda euros: False)

    async with app:
        with pytest.raises(TaskFailed, match=r"for a rule, use @app\.step"):
            await order.submit()


async def test_a_compensation_gets_the_approved_default_and_has_a_rule_of_its_own(tmp_path):
    taken_back = []

    def deploy(default):
        app = App(f"sqlite:{tmp_path}/shop.db")

        @app.step(approval=lambda euros: euros > 5)
        async def take_back(euros: int, fee: int = 1) -> None:
            taken_back.append((euros, fee))

        @app.step(approval=True, compensate=take_back)
        async def pay(euros: int = default) -> None:
            pass

        @app.workflow
        async def order() -> None:
            await pay()
            raise GiveUp("sold out")

        return app, order

    app, order = deploy(10)
    async with app.workers():
        handle = await order.submit().stored()
        await eventually(Approvals(app.tasks.store).waiting)
    app, order = deploy(1000)
    async with app.workers():
        assert await approve_next(app) == {"euros": 10}
        with pytest.raises(TaskFailed, match="sold out"):
            await order.handle(handle.id)
        assert await approve_next(app) == {"euros": 10, "fee": 1}
        await eventually(lambda: taken_back)
    assert taken_back == [(10, 1)]


@pytest.mark.parametrize(("later", "outcome"), [("default", ("done", "500 in 10")), ("parameter", ("refused", None))])
async def test_an_agent_without_a_journal_runs_what_was_shown(later, outcome):
    outcomes = []
    clerks = []

    async def with_default(euros: int, days: int = 1000) -> str:
        return f"{euros} in {days}"

    async def with_parameter(euros: int, days: int = 10, is_express: bool = True) -> str:
        return "express"

    class Clerk(Agent):
        tools = (tool(approval=lambda euros: euros > 100)(refund),)

        def decide(self, messages, tasks):
            outcomes.extend(self.outcomes)
            if clerks:
                return []
            clerks.append(self)
            return [InvokeTool("refund", {"euros": 5}), InvokeTool("refund", {"euros": 500})]

    app = App("memory")
    app.add("clerk", Clerk)
    async with app:
        await eventually(Approvals(app.tasks.store).waiting)
        registry = clerks[0].context.tools
        registry.unregister("refund")
        registry.register(tool(name="refund", approval=True)(with_default if later == "default" else with_parameter))
        assert await approve_next(app) == {"euros": 500, "days": 10}
        await eventually(lambda: len(outcomes) == 3)
    assert [(each.status, each.value) for each in outcomes[::2]] == [("done", "5 in 10"), outcome]
    assert outcomes[2].decision == InvokeTool("refund", {"euros": 500})
