"""With each kind of agent, a user's budget declines, a request that is too large ends, and an outage is a need."""

import asyncio
import json
import logging
import time
from types import SimpleNamespace

import openai
import pytest

from converge.app import App, TaskFailed
from converge.extensions.llm import Blocked, relay
from converge.extensions.llm.testing._model import Model
from converge.extensions.llm.testing._scene import Scene
from converge.inspection import StoreView
from tests.agent_contract import test_langgraph, test_llm_agent, test_openai_agents, test_pydantic_ai
from tests.cli.test_blocked_agents import Vendor, blocked, hurry_heartbeats, until
from tests.llm.providers.loopback import Raw

FRAMEWORKS = [test_langgraph.TestLangGraph, test_openai_agents.TestOpenAIAgents, test_pydantic_ai.TestPydanticAI]
KINDS = [*FRAMEWORKS, test_llm_agent.TestLLMAgent]
TOO_LARGE = "Request too large for gpt-4o-mini in organization org-1 on tokens per min (TPM): Limit 30, Requested 45."


def error(status, message="Sorry."):
    body = json.dumps({"error": {"message": message}}).encode()
    return Raw(body, status=status, headers={"x-should-retry": "false", "Connection": "close"})


@pytest.mark.soak_cases("TestLangGraph-own call", "TestOpenAIAgents-own call", "TestPydanticAI-own call")
@pytest.mark.guarantee("A user's budget stops only")
@pytest.mark.parametrize(
    ("limit", "tool"),
    [({"requests": 1}, "look_up"), ({"requests": 1}, "consult"), ({"tokens": 1_000}, "look_up")],
    ids=["own call", "inner agent", "tokens"],
)
@pytest.mark.parametrize("contract", KINDS)
async def test_a_task_over_its_users_budget_is_declined(contract, limit, tool, tmp_path, caplog):
    with Model() as model:
        scene = Scene(contract(), model.url, tmp_path)
        agent = scene.add().options(user="ann", retries=2, budget={**limit, "per": 30 * 86_400})
        script = model.script("order", (tool, model.script("inner").prompt))
        async with scene.app:
            failed = await scene.failure(agent.ask(script.prompt))
            view = StoreView(scene.app.tasks.store)
            assert failed.reason.startswith("You have reached your limit for now. Please try again later. Your budget")
            assert failed.raised(Blocked)
            assert (view.status(view.task(failed.task_id)), view.needs()) == ("declined", [])
    assert script.log == [(0, "whole")]
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []
    assert "Traceback" not in caplog.text, "it would read like a crash"


@pytest.mark.soak_except("TestPydanticAI")
@pytest.mark.parametrize("contract", FRAMEWORKS)
async def test_a_reply_that_the_users_budget_cuts_off_is_declined(contract, tmp_path):
    with Model() as model:
        scene = Scene(contract(), model.url, tmp_path)
        agent = scene.add().options(user="ann", budget={"tokens": 10, "per": 30 * 86_400})
        async with scene.app:
            failed = await scene.failure(agent.ask(model.script("order", faults={0: ["length"]}).prompt))
    assert failed.raised(Blocked)


def submitter(app, kind, url, retries):
    if kind != "relay":
        contract = kind()
        clerk = contract.add(app, "clerk", contract.build(url, "Be brief.", [], ()))
        return lambda: clerk.options(retries=retries).submit("Hello")

    @app.task(retries=retries)
    async def ask() -> None:
        async with relay(url) as relayed, openai.AsyncOpenAI(base_url=relayed, api_key="key") as client:
            await client.chat.completions.create(model="gpt-4o-mini", messages=[{"role": "user", "content": "Hello"}])

    return ask.submit


@pytest.mark.soak_cases("TestOpenAIAgents")
@pytest.mark.parametrize("kind", [*KINDS, "relay"])
async def test_a_request_over_a_minutes_limit_fails_at_once(kind):
    app = App("memory")
    with Vendor("openai") as vendor:
        vendor.outcome = error(429, TOO_LARGE)
        submit = submitter(app, kind, vendor.url, retries=0)
        async with app, asyncio.timeout(30):
            with pytest.raises(TaskFailed, match="Request too large"):
                await submit()
            assert blocked(StoreView(app.tasks.store)) == []


@pytest.mark.soak_except("TestLangGraph", "TestOpenAIAgents", "relay")
@pytest.mark.guarantee("If a model's vendor keeps")
@pytest.mark.parametrize("kind", [*FRAMEWORKS, "relay"])
async def test_an_outage_with_mixed_errors_is_a_need_although_the_tasks_have_retries_left(kind, monkeypatch):
    hurry_heartbeats(monkeypatch)
    clock = SimpleNamespace(time=lambda: now)
    monkeypatch.setattr("converge.runtime.context.time", clock)
    monkeypatch.setattr("converge.runtime.loop.time", clock)
    now = time.time()
    app = App("memory")

    async def fail(shown):
        handle = submit()
        view = await until(app, lambda view: any(reason.text(view.now).endswith(shown) for reason in blocked(view)))
        handle.cancel()
        return [need.kind for need in view.needs()]

    vendor = Vendor("openai")
    submit = submitter(app, kind, vendor.url, retries=5)
    async with app:
        with vendor:
            vendor.outcome = error(500)
            assert await fail("(HTTP 500)") == []
            now += 50
            vendor.outcome = error(502)
            assert await fail("(HTTP 502)") == []
        now += 50
        assert await fail("cannot be reached") == ["agent"]
