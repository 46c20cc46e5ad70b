"""Tenants, and budgets by calendar month. Time is virtual."""

import asyncio
import time
from datetime import UTC, datetime

import pytest

from converge.app import App, current_call, tool
from converge.coordination.errors import TaskConflict
from converge.extensions.llm import ChatMessage, LLMAgent, ScriptedProvider
from converge.inspection import StoreView
from converge.testing.simulation._loop import virtual_loop
from tests.llm.agent.chatting import calls, outcome, run


def of_tenant(requests, per="month"):
    return {"requests": requests, "per": per, "of": "tenant"}


def shop(reply=lambda _: "Hello.", **options):
    app = App()
    model = ScriptedProvider(reply)
    return app, app.add("desk", LLMAgent, model, **options), model


def run_in_last_minute(app, main):
    """Run `main` from a minute before the end of a year."""

    async def with_workers():
        assert not app.tasks.blocking
        async with app.workers(), asyncio.timeout(5_000):
            await main()

    start = datetime(2027, 12, 31, 23, 59, tzinfo=UTC).timestamp()
    with virtual_loop(0, start=start) as loop:
        loop.run_until_complete(with_workers())


def test_the_users_of_a_tenant_share_its_budget_in_all_agents_of_a_workflow():
    app, desk, model = shop()

    @app.workflow
    async def team(topic: str) -> str:
        return await desk.ask(await desk.ask(topic))

    def team_of(user, tenant):
        return team.options(user=user, tenant=tenant, budget=[{"requests": 4, "per": "month"}, of_tenant(6)])

    async def main():
        when = "budget starts afresh on 2028-01-01 at 00:00 UTC."
        assert await team_of("ann", "acme").submit_many(["tea", "jam"]) == ["Hello.", "Hello."]
        assert (await outcome(team_of("ann", "acme").submit("milk"))).reason.endswith(f"Your {when}")
        await team_of("al", "acme").submit("tea")
        declined = await outcome(team_of("al", "acme").submit("jam"))
        assert declined.reason.endswith(f"Your organization's {when}")
        view = StoreView(app.tasks.store)
        assert "its tenant's budget is used up" in view.why(view.task(declined.task_id)).text(view.now)
        await team_of("acme", "bolt").submit("tea")

    run_in_last_minute(app, main)
    assert len(model.asked) == 8


@pytest.mark.parametrize("budget", [of_tenant(2), {"requests": 2, "per": 86_400}], ids=["tenant", "user"])
@pytest.mark.parametrize("way", ["workflow", "provider", "turn"])
def test_a_call_counts_in_the_month_in_which_it_is_made(way, budget):
    @tool(timeout_sec=120)
    async def wait() -> str:
        await asyncio.sleep(90)
        return "done"

    app, desk, model = shop()
    waiting = ScriptedProvider(lambda messages: "Done." if messages[-1].role == "tool" else calls("wait"))
    slow = app.add("slow", LLMAgent, waiting, tools=[wait])

    @app.workflow
    async def ask_twice(text: str) -> None:
        await desk.ask(text)
        await asyncio.sleep(90)
        await desk.ask(text)

    @app.task
    async def call_twice(text: str) -> None:
        await model.complete([ChatMessage("user", text)])
        await asyncio.sleep(90)
        await model.complete([ChatMessage("user", text)])

    options = {"user": "ann", "tenant": "acme", "budget": budget}
    job = {"workflow": ask_twice, "provider": call_twice, "turn": slow}[way]

    async def main():
        await desk.options(**options).ask("Hi.")
        await job.options(**options).submit("Hi.")  # its first call uses up the old month
        await desk.options(**options).ask("Hi.")
        assert "reached your limit" in (await outcome(desk.options(**options).ask("Hi."))).reason

    run_in_last_minute(app, main)


def test_a_schedule_takes_the_budget_of_a_tenant_without_a_user():
    app, desk, model = shop()

    @app.task
    async def report() -> None:
        await desk.ask(current_call().tenant)

    async def main():
        report.options(tenant="acme", budget=of_tenant(2)).schedule("often").set(10)
        await asyncio.sleep(55)
        assert len(model.asked) == 2
        await asyncio.sleep(60)
        assert len(model.asked) == 4

    run_in_last_minute(app, main)


def test_the_budget_in_the_options_of_a_function_replaces_its_own():
    app, desk, model = shop()

    @app.task(budget={"requests": 1})
    async def greedy() -> None:
        while True:
            await desk.ask("Hi.")

    failed = run(app, lambda: outcome(greedy.options(tenant="acme", budget=[{"requests": 3}, of_tenant(9)]).submit()))
    assert "is used up (requests = 3)" in failed.reason
    assert len(model.asked) == 3


def test_a_subtask_cannot_change_the_tenant_and_tenants_share_no_key():
    app, desk, _ = shop()

    @app.task
    async def switch() -> None:
        await desk.options(tenant="bolt").ask("Hi.")

    async def main():
        assert "cannot make a call for 'bolt'" in (await outcome(switch.options(tenant="acme").submit())).reason
        await desk.options(tenant="acme", key="greeting").ask("Hi.")
        with pytest.raises(TaskConflict, match="not for the same tenant"):
            await desk.options(tenant="bolt", key="greeting").ask("Hi.")

    run(app, main)


def test_a_half_used_budget_of_0_9_is_kept_and_its_retention_allows_a_month():
    app, desk, model = shop()
    ann = desk.options(user="ann", budget=[{"requests": 2, "per": 1e10}, {"requests": 9, "per": "month"}])

    async def main():
        # The key is the one that 0.9.0 computes.
        record = {"spent": {"requests": 1.0, "tokens": 9.0, "money": 0.0}, "reserved": {}, "used_at": time.time()}
        app.tasks.store.put("budget:per-user:10000000000.0:40c619619fc0565a2d2a9750d3743175", record)
        app.tasks.store.put("retention:times", {"budgets_sec": 30 * 86_400.0})
        await ann.ask("Hi.")
        assert "reached your limit" in (await outcome(ann.ask("Hi."))).reason

    run(app, main)
    assert len(model.asked) == 1
