"""The tools of an agent under the rules of its worker, and across retries and deploys."""

import asyncio
import os
import sys
from uuid import UUID, uuid4

import pytest
from pydantic import Field
from pydantic_ai import ApprovalRequired, FunctionToolset, RunContext, Tool
lazy from pydantic_ai.mcp import MCPToolset

from converge.app import App, TaskFailed, tool
from converge.coordination.approvals import Approvals
from converge.pydantic_ai import durable
from tests.integrations.pydantic_ai.shop import JOB, Shop, app_in, record_of

RULE = '[approvals]\nneeded_for = ["InvokeTool:pay"]'


def asks_by_itself():
    shop = Shop([[("refund", {"amount": 7})], "Paid."])

    @shop.agent.tool
    async def refund(ctx: RunContext, amount: int, reference: UUID = Field(default_factory=uuid4)) -> str:  # noqa: B008  # it varies
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        return await shop.pay(amount)

    return shop


def asks_by_our_mark():
    shop = Shop([[("refund", {"amount": 7})], "Paid."])

    @shop.agent.tool_plain
    @tool(approval=True)
    def refund(amount: int) -> str:
        shop.payments.append(amount)
        return "paid"

    return shop


async def answer(app, handle, verdict):
    """Answer the one approval once the task has left its worker, and return all that were asked until it ended."""
    approvals = Approvals(app._client.store)
    await handle.stored()
    while record_of(app, handle).waits_for is None:  # noqa: ASYNC110  # nothing announces it
        await asyncio.sleep(0.01)
    (waiting,) = approvals.waiting()
    getattr(approvals, verdict)(waiting.id, by="ann")
    await handle
    return approvals.all()


@pytest.mark.soak_except(
    "rule-approve", "option-deny", "rule and option-deny", "our mark-approve", "other rule-approve"
)
@pytest.mark.parametrize("verdict", ["approve", "deny"])
@pytest.mark.parametrize(
    ("settings", "make"),
    [
        (RULE, Shop),
        ("", lambda: Shop(approval=True)),
        (RULE, lambda: Shop(approval=True)),
        ("", asks_by_itself),
        ("", asks_by_our_mark),
        (RULE.replace("pay", "refund"), asks_by_itself),
    ],
    ids=["rule", "option", "rule and option", "by itself", "our mark", "other rule"],
)
async def test_a_person_is_asked_once_and_a_denied_tool_does_not_run(tmp_path, settings, make, verdict):
    app, shop = app_in(tmp_path, settings), make()
    support = app.add("support", shop.agent)
    async with app.workers():
        assert len(await answer(app, support.submit("Order."), verdict)) == 1
    assert len(shop.asked) == len(shop.script)
    assert len(shop.payments) == (verdict == "approve")
    assert ("denied" in shop.told) == (verdict == "deny")


@pytest.mark.parametrize(
    ("settings", "told"),
    [
        ('[run]\nexecutor = { use = "standard", tool_allowlist = ["look_up"] }', "'pay' is not on the allow-list"),
        ("[limits]\ntool_calls = { total = 2 }", "tool_calls"),
    ],
)
def test_a_tool_that_is_not_allowed_does_not_run_and_the_model_is_told(tmp_path, settings, told):
    app, shop = app_in(tmp_path, settings), Shop(approval="allowlist" in settings)
    app.run(app.add("support", shop.agent).ask("Order."))
    assert (sorted(shop.lookups), shop.payments) == (["jam", "tea"], [])
    assert told in shop.told


@pytest.mark.parametrize("is_durable", [True, False])
async def test_rules_know_a_toolset_without_an_id_by_the_names_that_the_model_sees(tmp_path, is_durable):
    app, bank = app_in(tmp_path, RULE.replace("pay", "bank_pay")), Shop()
    tools = FunctionToolset([Tool(bank.pay, durable=None if is_durable else False)]).prefixed("bank")
    shop = Shop([[("bank_pay", {"amount": 7})], "No."], toolsets=[tools])
    support = app.add("support", shop.agent)
    async with app.workers():
        await answer(app, support.submit("Pay."), "deny")
    assert (bank.payments, "denied" in shop.told) == ([], True)


@pytest.mark.soak
@pytest.mark.filterwarnings("default")
async def test_a_call_of_an_mcp_server_waits_for_a_person_without_a_worker(tmp_path):
    fastmcp = pytest.importorskip("fastmcp")

    (tmp_path / "bank.py").write_text(
        "import fastmcp\nm = fastmcp.FastMCP()\nm.tool(lambda: 'sent', name='wire')\nm.run(show_banner=False)"
    )
    bank = fastmcp.client.StdioTransport(sys.executable, [str(tmp_path / "bank.py")], {**os.environ}, keep_alive=False)
    app = app_in(tmp_path, RULE.replace("pay", "wire") + '\noptional_tools = ["wire"]')
    shop = Shop([[("wire", {})], "Done."], toolsets=[MCPToolset(bank)])
    support = app.add("support", shop.agent)
    async with app.workers():
        await answer(app, support.submit("Wire it."), "approve")
    assert shop.told == "sent"


def test_a_tool_is_cancelled_at_the_timeout_of_the_executor():
    app, shop = App("memory", executor={"use": "standard", "tool_timeout_sec": 0.01}), Shop([[("hang", {})]])

    @shop.agent.tool_plain
    async def hang() -> None:
        await asyncio.Event().wait()

    with pytest.raises(TaskFailed, match="the tool 'hang' timed out"):
        app.run(app.add("support", shop.agent).ask("Go."))


def test_a_retry_repeats_the_failed_tool_and_not_the_one_beside_it():
    app, shop, tries = App("memory"), Shop([[("flaky", {}), ("slow", {})], "Done."]), []

    @shop.agent.tool_plain
    async def flaky() -> None:
        tries.append(1)
        if len(tries) == 1:
            raise OSError("down")

    @shop.agent.tool_plain
    async def slow() -> None:
        await shop.pay(7)
        await asyncio.sleep(0.05)

    @app.task(durable=True, retries=1, backoff=0)
    async def order() -> str:
        return (await durable(shop.agent).run("Order.")).output

    assert app.run(order.submit()) == "Done."
    assert (len(tries), len(shop.payments), len(shop.asked)) == (2, 1, 2)


@pytest.mark.parametrize("name", ["pay", "transfer"])
def test_a_deploy_that_changes_the_prompt_and_the_tool_does_not_pay_twice(name):
    async def crash():
        raise OSError("down")

    def changed(cents: int) -> None:
        raise AssertionError("it has been paid")

    app, old = App("memory"), Shop([*JOB[:2], crash], instructions="Old.")
    new = Shop(instructions="New.")
    del new.agent.toolsets[0].tools["pay"]
    new.agent.tool_plain(name=name)(changed)
    releases = iter([old, new])

    @app.task(durable=True, retries=1, backoff=0)
    async def order() -> str:
        return (await durable(next(releases).agent).run("Order.")).output

    assert app.run(order.submit()) == "Paid."
    assert (len(old.payments), len(new.asked), new.lookups, new.told) == (1, 1, [], "paid")


def test_parallel_runs_keep_their_own_steps_and_once_keys():
    app, shop, results = App("memory"), Shop(), []

    @app.task(durable=True, retries=1, backoff=0)
    async def orders() -> None:
        agent = durable(shop.agent)
        runs = [agent.run("One."), agent.run("Two."), agent.options(key="again").run("Two.")]
        results.append([run.all_messages()[2].parts[0].tool_call_id for run in await asyncio.gather(*runs)])
        assert len(results) == 2

    app.run(orders.submit())
    assert results[0] == results[1]
    assert (len(shop.asked), len(shop.payments), len({key for _, key in shop.payments})) == (9, 3, 3)


async def test_a_durable_run_is_refused_outside_a_durable_task():
    with pytest.raises(RuntimeError, match=r"durable\(agent\): .* write @app.workflow"):
        await durable(Shop().agent).run("Order.")
