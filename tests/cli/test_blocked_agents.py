"""The commands say why an agent cannot work, and what each agent has spent."""

import asyncio
import json
import time
from types import SimpleNamespace

import pytest

from converge.app import App, report_blocked, report_spending
from converge.extensions.llm import Budget, LLMAgent, OpenAIProvider, ScriptedProvider, retrying
from converge.inspection import Level, StoreView, unreadable_records
from converge.testing.llm import Answer, Failure
from tests.agent_contract.test_llm_agent import Hurried
from tests.llm.providers.loopback import LoopbackVendor, Raw

KEY = "sk-a-secret-key"
BILLED = Answer("Done.", input_tokens=1_000, output_tokens=50)
NO_CREDIT = Raw(b'{"error": {"message": "Sorry", "code": "insufficient_quota"}}', status=429)


class Vendor(LoopbackVendor):
    """Answers each request with `outcome`."""

    outcome = BILLED

    def _next(self, seen):
        return self.outcome


@pytest.fixture
def vendor():
    with Vendor("openai") as vendor:
        yield vendor


def hurry_heartbeats(monkeypatch):
    monkeypatch.setattr("converge.application.application.HEARTBEAT_SEC", 0.02)
    monkeypatch.setattr("converge.runtime.node._HEARTBEATS_PER_TTL", 3_000)


@pytest.fixture
def app(converge, monkeypatch):
    hurry_heartbeats(monkeypatch)
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:tasks.db")
    return App("sqlite:tasks.db")


async def until(app, condition):
    """Return a view of the app's store for which `condition` holds."""
    async with asyncio.timeout(10):
        while not condition(view := StoreView(app.tasks.store)):  # noqa: ASYNC110  # a heartbeat has no event
            await asyncio.sleep(0.01)
    return view


def agents(view):
    return {agent.name: agent for node in view.nodes() for agent in node.agents}


def blocked(view):
    return [reason for agent in agents(view).values() if (reason := view.why_blocked(agent))]


def assert_all_commands_say(converge, sentence, *task_ids):
    for command in (*(["why", task_id] for task_id in task_ids), ["agents"], ["top", "--once"], ["doctor"]):
        shown = " ".join(converge(*command).out.split())
        assert sentence in shown, command
        assert KEY not in shown


@pytest.mark.parametrize(
    ("outcome", "reason", "level"),
    [
        (NO_CREDIT, "its account with the model's vendor has no credit left (HTTP 429)", Level.STUCK),
        (Failure("no_key"), "the model's vendor refuses its API key (HTTP 401)", Level.STUCK),
        (Failure("rate_limited"), "it has reached the rate limit of the model's vendor (HTTP 429)", Level.WAITING),
    ],
)
async def test_a_vendors_refusal_is_shown_until_the_model_replies(converge, app, vendor, outcome, reason, level):
    vendor.outcome = outcome
    provider = OpenAIProvider(KEY, "m", base_url=vendor.url)
    support = app.add("support", LLMAgent, provider, clock=Hurried())

    @app.task
    async def parent() -> str:
        return await support.ask("Hello")

    async with app.workers():
        handles = [parent.submit(), support.submit("Hello")]
        view = await until(app, lambda view: blocked(view) and view.why(view.task(handles[0].id)).code == "subtask")
        assert [each.level for each in blocked(view)] == [level]
        assert_all_commands_say(converge, f"support cannot work: {reason}", *(handle.id for handle in handles))
        assert converge("doctor").code == int(level is Level.STUCK)
        vendor.outcome = BILLED
        assert [await handle for handle in handles] == ["Done.", "Done."]
        await until(app, lambda view: not blocked(view))


async def test_a_rate_limit_is_shown_while_a_provider_waits_for_it(app, vendor):
    vendor.outcome = Failure("rate_limited", retry_after="50")
    support = app.add("support", LLMAgent, retrying(OpenAIProvider(KEY, "m", base_url=vendor.url)))
    async with app.workers():
        handle = support.submit("Hello")
        view = await until(app, blocked)
        assert view.task(handle.id).state == "assigned"
        assert view.why(view.task(handle.id))[:2] == ("blocked", Level.WAITING)
        handle.cancel()


async def test_a_budget_is_shown_as_soon_as_it_is_used_up_and_repeats_cost_no_writes(converge, app):
    clerk = app.add("clerk", LLMAgent, ScriptedProvider(["one"]), budget=Budget(requests=1, window_sec=3600))
    async with app.workers():
        await clerk.ask("Hello")
        view = await until(app, lambda view: blocked(view) and not agents(view)["clerk"].task_id)
        (node,), store = view.nodes(), view.store
        assert agents(view)["clerk"].blocked_until == pytest.approx(time.time() + 3600, abs=60)
        roster = store.versions_of([f"node-roster:{node.id}"])
        handle = clerk.submit("Hello")
        await until(app, lambda view: view.task(handle.id))
        await until(app, lambda view: view.nodes()[0].renewed_at > node.renewed_at + 0.1)
        assert store.versions_of([*roster]) == roster != {}
        assert_all_commands_say(converge, ": its budget (requests = 1 in 60 min) is used up", handle.id)


async def test_a_temporary_reason_becomes_stuck_and_lapses_unless_it_is_repeated(app, monkeypatch):
    clock = SimpleNamespace(time=lambda: now)
    monkeypatch.setattr("converge.runtime.context.time", clock)
    monkeypatch.setattr("converge.runtime.loop.time", clock)

    @app.task
    async def pay() -> None:
        report_blocked("the bank is closed", is_temporary=True)

    now = time.time()
    async with app.workers():
        for level in (Level.WAITING, Level.WAITING, Level.STUCK):
            now += 200
            await pay.submit()
            await until(app, lambda view, level=level: [each.level for each in blocked(view)] == [level])
        now += 301
        await until(app, lambda view: not blocked(view))


async def test_spending_outlives_a_run_and_is_shown_and_exported(converge, app, vendor):
    provider = OpenAIProvider(KEY, "m", base_url=vendor.url)
    support = app.add("support", LLMAgent, provider, budget=Budget(input_price=10, output_price=100))

    @app.task
    async def local() -> None:
        report_spending(7, 3, None, model="m")

    for _ in range(2):
        async with app.workers():
            await support.ask("Hello")
            await local.submit()
    async with app.workers():
        view = await until(app, lambda view: {"local", "support"} <= agents(view).keys())
        described = {each["name"]: each["spending"] for each in json.loads(converge("agents", "--json").out)}
        assert view.spending() == [described["local"], described["support"]]
        names = ("requests", "input_tokens", "output_tokens", "money", "unpriced")
        assert [described["local"][name] for name in names] == [2, 14, 6, None, 2]
        assert [described["support"][name] for name in names] == [2, 2_000, 100, pytest.approx(0.03), 0]
        samples = {(each.name, each.labels): each.value for each in view.samples()}
        assert samples["converge_agent_llm_input_tokens_total", (("agent", "support"),)] == 2_000

        view.store.put("spending:local", "damaged")  # an opening balance
        await local.submit()
        assert [(each["name"], each["requests"]) for each in view.spending()] == [("local", 3), ("support", 2)]
        assert ["spending:local" in str(error) for error in unreadable_records(view.store)] == [True]
    assert "support 2 2,000 100 0.0300" in " ".join(converge("agents").out.split())
