"""The tools of Pydantic AI, the OpenAI Agents SDK and LangGraph obey grants, and what cannot be checked is refused."""

import asyncio
import json
import subprocess
import sys
from textwrap import dedent
from typing import Annotated

import agents
import agents.mcp
import httpx2
import openai
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.agents.structured_output import ToolStrategy
from langchain.tools import ToolRuntime
from langchain_core.tools import tool as langchain_tool
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from pydantic import AfterValidator, BaseModel, Field
from pydantic_ai.capabilities import NativeTool
from pydantic_ai.toolsets import ExternalToolset

from converge.app import App, TaskFailed, current_call, tool
from converge.coordination.approvals import Approvals
from converge.extensions.llm import LLMAgent, OpenAIProvider, guarded, once, relay
from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw
from tests.agent_contract import test_langgraph, test_openai_agents, test_pydantic_ai
from tests.llm.relay.shop import CONTEXT, sdk
from tests.mcp.conftest import eventually

PYDANTIC_AI = test_pydantic_ai.TestPydanticAI()
SDK = test_openai_agents.TestOpenAIAgents()
LANGGRAPH = test_langgraph.TestLangGraph()
UP_TO_50 = {"refund": {"euros": {"max": 50}}}
SEARCH = {"tools": [{"type": "web_search"}]}
Doubled = Annotated[int, AfterValidator(lambda euros: euros * 2)]
ran = []


class Model(LoopbackServer):
    """Makes one of `calls` in each turn, and then answers with all that its tools have told it."""

    def __init__(self):
        super().__init__()
        self.url = f"{self.root}/v1"
        self.calls = []
        self.bodies = []

    def offered(self):
        return {tool["function"]["name"] for body in self.bodies for tool in body.get("tools") or ()}

    def respond(self, seen):
        self.bodies.append(seen.body)
        if "messages" not in seen.body:
            return Raw(b'{"error": {"message": "this is only a chat model"}}', status=400)
        told = [str(message["content"]) for message in seen.body["messages"] if message["role"] == "tool"]
        calls = tuple((f"call_{len(told)}", *call) for call in self.calls[len(told) : len(told) + 1])
        text = "" if calls else " | ".join(told) or "done"
        reply = Completion("gpt-4o-mini", text, calls, "tool_calls" if calls else "stop", 10, 5)
        if seen.body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream", headers={"Connection": "close"})
        return Raw(json.dumps(reply.whole()).encode(), headers={"Connection": "close"})


class Verdict(BaseModel):
    """The result."""

    is_fine: bool


def refund(euros: int) -> str:
    """Pay back."""
    ran.append((current_call().user, euros))
    return "paid"


async def wipe() -> str:
    """Delete everything."""
    ran.append("wipe")
    return "wiped"


def refunds(*amounts):
    return [("refund", {"euros": euros}) for euros in amounts]


def chat(model, **options):
    return ChatOpenAI(model="gpt-4o-mini", base_url=model.url, api_key="key", **options)


@pytest.fixture(params=[PYDANTIC_AI, SDK, LANGGRAPH], ids=["pydantic-ai", "openai-agents", "langgraph"])
def framework(request):
    return request.param


@pytest.fixture
def model():
    ran.clear()
    with Model() as model:
        yield model


@pytest.fixture
def app():
    return App("memory")


async def ask(app, agent, **options):
    added = app.add("clerk", agent)
    async with app:
        return await added.options(user="ann", **options).ask("Go.")


@pytest.mark.soak_except("openai-agents")
@pytest.mark.slow
async def test_a_call_beyond_the_grant_is_refused_and_the_model_goes_on(framework, model, app):
    model.calls = [("wipe", {}), *refunds(900, 40, 40, 40, 20)]
    clerk = app.add("clerk", framework.build(model.url, "Help.", [refund, wipe], ()))
    async with app:
        handle = clerk.options(user="ann", may={"refund": {"euros": {"max": 50, "total": 100}}}).submit("Go.")
        told = (await handle).split(" | ")
        recorded = [refusal.name for refusal in app.tasks._grants.refusals(handle.id)]
    assert ran == [("ann", 40), ("ann", 40), ("ann", 20)]
    assert "does not allow wipe" in told[0]
    assert "from 0 to 50" in told[1]
    assert "20 is left" in told[4]
    assert recorded == ["wipe", "refund", "refund"]
    assert model.offered() == {"refund"}


@pytest.mark.soak_except("langgraph")
async def test_a_request_has_no_tools_if_none_is_listed(framework, model, app):
    assert await ask(app, framework.build(model.url, "Help.", [refund], ()), may=[]) == "done"
    assert not {"tools", "tool_choice"} & model.bodies[0].keys()


@pytest.mark.soak_except("openai-agents")
async def test_limits_hold_for_validated_arguments_and_nobody_is_asked_about_a_refused_call(framework, model, app):
    async def refund(euros: Doubled) -> str:
        """Pay back twice as much."""
        ran.append(euros)
        return "paid"

    model.calls = refunds(30, 20)
    clerk = app.add("clerk", framework.build(model.url, "Help.", [refund], ["refund"]))
    async with app:
        handle = clerk.options(may={"refund": {"euros": {"max": 50, "total": 40}}}).submit("Go.")
        approvals = Approvals(app.tasks.store)
        await eventually(approvals.waiting)
        (request,) = approvals.waiting()
        assert request.decision["params"] == {"euros": 40}
        approvals.approve(request.id, by="bea")
        assert "from 0 to 50" in await handle
    assert ran == [40]


@pytest.mark.parametrize(
    "framework", [pytest.param(PYDANTIC_AI, marks=pytest.mark.soak), SDK], ids=["pydantic-ai", "openai-agents"]
)
async def test_the_model_is_told_of_a_refusal_without_the_secrets_in_its_urls(framework, model, app):
    model.calls = refunds(5)
    clerk = app.add("clerk", framework.build(model.url, "Help.", [refund], ["refund"]))
    async with app:
        handle = clerk.submit("Go.")
        approvals = Approvals(app.tasks.store)
        await eventually(approvals.waiting)
        approvals.deny(approvals.waiting()[0].id, by="bea", reason="see http://127.0.0.1/?order=7&token=7c1e90b2")
        assert "?order=7&token=***" in await handle


async def test_a_bug_in_a_tool_of_a_framework_has_one_traceback_in_the_log(model, app, caplog):
    async def refund(euros: int) -> str:
        """Pay back."""
        raise LookupError(euros)

    model.calls = refunds(5)
    with pytest.raises(TaskFailed):
        await ask(app, PYDANTIC_AI.build(model.url, "Help.", [refund], ()), retries=0)
    about_the_call = [record for record in caplog.records if record.levelname == "WARNING" and record.exc_text]
    assert ["raise LookupError" in record.exc_text for record in about_the_call] == [True]


@pytest.mark.soak_except("langgraph")
async def test_a_revocation_during_an_approval_stops_the_call_also_without_may(framework, model, app):
    model.calls = refunds(5)
    clerk = app.add("clerk", framework.build(model.url, "Help.", [refund], ["refund"]))
    async with app:
        handle = clerk.options(user="ann").submit("Go.")
        approvals = Approvals(app.tasks.store)
        await eventually(approvals.waiting)
        app.tasks.revoke_grants("ann")
        approvals.approve(approvals.waiting()[0].id, by="bea")
        assert "has been revoked" in await handle
    assert ran == []


@pytest.mark.soak_except("openai-agents")
@pytest.mark.slow
async def test_a_call_that_is_interrupted_counts_once(framework, model, app):
    begun = asyncio.Event()

    async def refund(euros: int) -> str:
        """Pay back."""
        ran.append(euros)
        if not begun.is_set():
            begun.set()
            await asyncio.Future()
        return "paid"

    model.calls = refunds(60, 60)
    clerk = app.add("clerk", framework.build(model.url, "Help.", [refund], ()))
    async with app:
        handle = clerk.options(may={"refund": {"euros": {"total": 100}}}, timeout=0.5, retries=3).submit("Go.")
        assert "40 is left" in await handle
    assert ran == [60, 60]


@pytest.mark.soak_except("langgraph-task", "langgraph-tool")
@pytest.mark.parametrize("where", ["task", "tool"])
async def test_an_agent_that_code_runs_itself_may_offer_no_tool_with_limits(framework, model, app, where):
    async def consult() -> str:
        """Ask a specialist."""
        ran.append(await framework.run_alone(framework.build(model.url, "Help.", [], ()), "Go."))
        return await framework.run_alone(framework.build(model.url, "Help.", [refund], ()), "Go.")

    async def job() -> str:
        return await consult()

    job = app.task(job)
    with Model() as outer:
        outer.calls = [("consult", {})]
        clerk = app.add("clerk", PYDANTIC_AI.build(outer.url, "Help.", [consult], ()))
        target, request = (job, ()) if where == "task" else (clerk, ("Go.",))
        async with app:
            with pytest.raises(TaskFailed, match=r"cannot check calls of the tool refund; add its agent"):
                await target.options(may={"consult": {}} | UP_TO_50).submit(*request)
            assert (ran, model.offered()) == (["done"], set())
            assert await target.options(user="ann").submit(*request) == "done"


@pytest.mark.parametrize("where", ["task", "tool"])
async def test_an_agent_that_code_runs_itself_calls_only_the_listed_tools(framework, model, app, where):
    async def consult() -> str:
        """Ask a specialist."""
        return await framework.run_alone(framework.build(model.url, "Help.", [refund, wipe], ()), "Go.")

    async def job() -> str:
        return await consult()

    job = app.task(job)
    model.calls = [("wipe", {}), *refunds(5)]
    with Model() as outer:
        outer.calls = [("consult", {})]
        clerk = app.add("clerk", framework.build(outer.url, "Help.", [consult], ()))
        target, request = (job, ()) if where == "task" else (clerk, ("Go.",))
        async with app:
            told = await target.options(user="ann", may=["consult", "refund"]).submit(*request)
    assert ran == [("ann", 5)]
    assert "does not allow wipe" in told


async def test_an_unlisted_call_stops_a_loop_of_langchain_unless_a_tool_node_refuses_it(model, app):
    bound = chat(model).bind_tools([wipe])

    @app.task
    async def own_loop() -> str:
        return await wipe() if (await bound.ainvoke("Go.")).tool_calls else "done"

    @app.task
    async def own_graph() -> str:
        graph = StateGraph(MessagesState).add_node("tools", ToolNode([wipe])).add_edge("tools", "model")
        graph.add_node("model", lambda state: {"messages": bound.invoke(state["messages"])})
        graph.add_edge(START, "model").add_conditional_edges("model", tools_condition)
        return (await graph.compile().ainvoke({"messages": "Go."}))["messages"][-1].text

    model.calls = [("wipe", {})]
    async with app:
        with pytest.raises(TaskFailed, match="does not allow wipe"):
            await own_loop.options(may=[]).submit()
        assert "does not allow wipe" in await own_graph.options(may=[]).submit()
    assert ran == []


async def test_an_agent_that_code_runs_itself_hands_over_only_to_a_listed_agent(model, app):
    cashier = SDK.build(model.url, "Pay.", [refund], ()).clone(name="cashier")
    desk = SDK.build(model.url, "Help.", [], ()).clone(handoffs=[cashier])

    @app.task
    async def job() -> str:
        return await SDK.run_alone(desk, "Go.")

    model.calls = [("transfer_to_cashier", {}), *refunds(5)]
    async with app:
        with pytest.raises(TaskFailed, match="cannot check calls of the tool transfer_to_cashier"):
            await job.options(may=["refund"]).submit()
        await job.options(user="ann", may=["cashier", "refund"]).submit()
    assert ran == [("ann", 5)]


@pytest.mark.parametrize("may", [{}, {"may": ["leave", "web_search"]}], ids=["user", "may"])
@pytest.mark.parametrize("kind", ["pydantic-ai", "openai-agents", "langgraph", "llm", "guarded", "relay"])
async def test_a_hosted_tool_is_not_offered_once_the_grant_has_ended(kind, may, model, app):
    async def leave() -> str:
        """Log out."""
        app.tasks.revoke_grants("ann")
        return "gone"

    async def ask_twice(**options):
        async with openai.AsyncOpenAI(api_key="key", **options) as client:
            for _ in range(2):
                await client.chat.completions.create(model="gpt-4o", messages=[], web_search_options={})
                await leave()

    async def job(text: str) -> None:
        if kind == "guarded":
            return await ask_twice(base_url=model.url, http_client=guarded(httpx2.AsyncClient(verify=CONTEXT)))
        async with relay(model.url) as url:
            return await ask_twice(base_url=url)

    search = {"web_search_options": {}}
    if kind == "pydantic-ai":
        clerk = app.add("clerk", agent := PYDANTIC_AI.build(model.url, "Help.", [leave], ()))
        agent.model_settings = {"extra_body": search}
    elif kind == "openai-agents":
        agent = SDK.build(model.url, "Help.", [leave], ())
        clerk = app.add("clerk", agent.clone(model_settings=agents.ModelSettings(extra_body=search)))
    elif kind == "langgraph":
        clerk = app.add("clerk", create_agent(chat(model, extra_body=search), [leave]))
    elif kind == "llm":
        provider = OpenAIProvider(model="gpt-4o", base_url=model.url, api_key="key", api="chat", extra_body=search)
        clerk = app.add("clerk", LLMAgent, provider, tools=[tool(leave)])
    else:
        clerk = app.task(job)
    model.calls = [("leave", {})]
    async with app:
        with pytest.raises(TaskFailed, match=r"would run web_search, and .* revoked"):
            await clerk.options(user="ann", **may).submit("Go.")
    assert len(model.bodies) == 1


@pytest.mark.soak
def test_an_agent_in_a_task_process_is_held_to_the_grant(tmp_path):
    program = """
        from pydantic_ai import Agent
        from converge.app import App, TaskFailed

        app = App("memory")

        def wipe() -> str:
            return "wiped"

        @app.task(isolation="process")
        def job() -> str:
            return Agent("test", tools=[wipe]).run_sync("Go.").output

        async def main():
            try:
                print(await job.options(may=[]).submit())
            except TaskFailed as error:
                print(error)

        if __name__ == "__main__":
            app.run(main())
    """
    (file := tmp_path / "job.py").write_text(dedent(program))
    done = subprocess.run([sys.executable, file], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert "does not allow wipe" in done.stdout, done.stderr


@pytest.mark.parametrize("kind", ["pydantic-ai", "openai-agents", "langgraph", "llm"])
async def test_a_hosted_tool_in_an_extra_body_must_be_listed_without_limits(kind, model, app):
    if kind == "pydantic-ai":
        agent = PYDANTIC_AI.build(model.url, "Help.", [], ())
        agent.model_settings = {"extra_body": {"web_search_options": {}}}
    elif kind == "openai-agents":
        agent = SDK.build(model.url, "Help.", [], ())
        agent.model_settings = agents.ModelSettings(extra_body=SEARCH)
    else:
        agent = create_agent(chat(model, extra_body=SEARCH))
    if kind == "llm":
        provider = OpenAIProvider(model="gpt-4o", base_url=model.url, api_key="key", api="chat", extra_body=SEARCH)
        clerk = app.add("clerk", LLMAgent, provider)
    else:
        clerk = app.add("clerk", agent)
    async with app:
        for may in ([], {"web_search": {"query": "tea"}}):
            with pytest.raises(TaskFailed, match="list 'web_search' in `may` without limits"):
                await clerk.options(may=may).ask("Go.")
        assert model.bodies == []
        assert await clerk.options(may=["web_search"]).ask("Go.") == "done"


@pytest.mark.soak_except("pydantic-ai")
async def test_a_hosted_tool_that_is_not_listed_is_left_out(framework, model, app):
    if framework is PYDANTIC_AI:
        own = PYDANTIC_AI.build(model.url, "Help.", [], ()).model
        agent = pydantic_ai.Agent(own, capabilities=[NativeTool(pydantic_ai.WebSearchTool())])
    elif framework is SDK:
        agent = SDK.build(model.url, "Help.", [], ()).clone(tools=[agents.WebSearchTool()])
    else:
        agent = create_agent(chat(model), SEARCH["tools"])
    clerk = app.add("clerk", agent)
    async with app:
        assert await clerk.options(may=[]).ask("Go.") == "done"
        with pytest.raises(TaskFailed, match="cannot check calls of the tool web_search"):
            await clerk.options(may={"web_search": {"query": "tea"}}).ask("Go.")
    assert len(model.bodies) == 1
    assert "web_search" not in json.dumps(model.bodies)


class TestPydanticAI:
    async def test_a_tool_that_asks_for_approval_itself_counts_once(self, model, app):
        def refund(ctx: pydantic_ai.RunContext[None], euros: Annotated[int, Field(alias="amount")]) -> str:
            if not ctx.tool_call_approved:
                raise pydantic_ai.ApprovalRequired
            return "paid"

        model.calls = [("refund", {"amount": 60}), ("refund", {"amount": 60})]
        clerk = app.add("clerk", PYDANTIC_AI.build(model.url, "Help.", [refund], ()))
        async with app:
            handle = clerk.options(may={"refund": {"euros": {"total": 100}}}).submit("Go.")
            approvals = Approvals(app.tasks.store)
            await eventually(approvals.waiting)
            approvals.approve(approvals.waiting()[0].id, by="bea")
            first, second = (await handle).split(" | ")
        assert first == "paid"
        assert "40 is left" in second

    async def test_an_external_tool_is_checked_before_its_call_is_passed_on(self, model, app):
        model.calls = refunds(900)
        external = ExternalToolset([pydantic_ai.ToolDefinition(name="refund")])
        agent = pydantic_ai.Agent(PYDANTIC_AI.build(model.url, "", [], ()).model, toolsets=[external])
        assert "from 0 to 50" in await ask(app, agent, may=UP_TO_50)

    async def test_a_search_for_tools_needs_no_listing_and_finds_only_what_is_listed(self, model, app):
        model.calls = [("search_tools", {"queries": ["refund", "wipe"]}), *refunds(5)]
        tools = [pydantic_ai.Tool(function, defer_loading=True) for function in (refund, wipe)]
        agent = pydantic_ai.Agent(PYDANTIC_AI.build(model.url, "", [], ()).model, tools=tools)
        assert "wipe" not in await ask(app, agent, may=["refund"])
        assert ran == [("ann", 5)]


class TestOpenAIAgents:
    @pytest.mark.parametrize("is_listed", [True, False])
    async def test_the_agent_of_a_handoff_must_be_listed(self, model, app, is_listed):
        model.calls = [("transfer_to_billing", {}), *refunds(5)][: 1 + is_listed]
        billing = SDK.build(model.url, "Pay.", [refund], ()).clone(name="billing")
        desk = SDK.build(model.url, "Help.", [], ()).clone(handoffs=[billing])
        told = await ask(app, desk, may=["refund", "billing"] if is_listed else ["refund", "transfer_to_billing"])
        assert ran == ([("ann", 5)] if is_listed else [])
        assert ("does not allow billing" in told) is not is_listed
        assert ("transfer_to_billing" in model.offered()) is is_listed

    async def test_an_agent_as_a_tool_and_its_own_tools_are_checked(self, model, app):
        model.calls = [("billing", {"input": "Steal."}), ("billing", {"input": "Pay."})]
        with Model() as inner:
            inner.calls = [("wipe", {}), *refunds(5)]
            billing = SDK.build(inner.url, "Pay.", [refund, wipe], ()).as_tool("billing", "Pays.")
            desk = SDK.build(model.url, "Help.", [], ()).clone(tools=[billing])
            told = await ask(app, desk, may={"billing": {"input": "Pay."}, "refund": {}})
        assert "it must be 'Pay.'" in told
        assert (ran, inner.offered()) == ([("ann", 5)], {"refund"})

    @pytest.mark.slow
    async def test_the_tools_of_an_mcp_server_are_checked(self, model, app):
        command = {"command": sys.executable, "args": ["-m", "mcp_server_time", "--local-timezone", "UTC"]}
        server = agents.mcp.MCPServerStdio(command, client_session_timeout_seconds=60)
        model.calls = [("get_current_time", {"timezone": zone}) for zone in ("UTC", "Asia/Tokyo")]
        desk = SDK.build(model.url, "Help.", [], ()).clone(mcp_servers=[server])
        ann = app.add("clerk", desk, per="app").options(
            user="ann", may={"get_current_time": {"timezone": "Asia/Tokyo"}}
        )
        async with app:
            first, second = (await ann.ask("Go.")).split(" | ")
        assert "it must be 'Asia/Tokyo'" in first
        assert "+09:00" in second
        assert model.offered() == {"get_current_time"}

    async def test_a_tool_that_parses_its_own_arguments_cannot_have_limits(self, model, app):
        async def invoke(_ctx, text):
            ran.append(text)

        model.calls = refunds(5)
        tool = agents.FunctionTool("refund", "Pay back.", {"type": "object"}, invoke, strict_json_schema=False)
        desk = SDK.build(model.url, "Help.", [], ()).clone(tools=[tool])
        assert "cannot be checked" in await ask(app, desk, may=UP_TO_50)
        assert ran == []


class TestLangGraph:
    async def test_a_subgraph_checks_its_args_schema_and_its_result_needs_no_listing(self, model, app):
        class Arguments(BaseModel):
            euros: Doubled

        model.calls = [*refunds(30, 20), ("Verdict", {"is_fine": True})]
        tools = [langchain_tool(refund, args_schema=Arguments), wipe]
        inner = create_agent(chat(model), tools, response_format=ToolStrategy(Verdict))
        await ask(app, StateGraph(MessagesState).add_node("a", inner).add_edge(START, "a").compile(), may=UP_TO_50)
        assert (ran, model.offered()) == ([("ann", 40)], {"refund", "Verdict"})

    async def test_a_tool_with_injected_arguments_can_be_approved(self, model, app):
        def refund(euros: int, runtime: ToolRuntime) -> str:
            """Pay back."""
            return runtime.tool_call_id

        model.calls = refunds(900, 5)
        clerk = app.add("clerk", LANGGRAPH.build(model.url, "Help.", [refund], ["refund"]))
        async with app:
            handle = clerk.options(may=UP_TO_50).submit("Go.")
            approvals = Approvals(app.tasks.store)
            await eventually(approvals.waiting)
            approvals.approve(approvals.waiting()[0].id, by="bea")
            assert (await handle).endswith("call_1")

    @pytest.mark.parametrize(
        ("run", "may"), [(lambda given: refund(**given), []), (langchain_tool(refund).invoke, UP_TO_50)]
    )
    async def test_a_node_that_runs_a_refused_call_itself_fails(self, model, app, run, may):
        def act(state: MessagesState):
            run(chat(model).bind_tools([refund]).invoke(state["messages"]).tool_calls[0]["args"])

        model.calls = refunds(900)
        with pytest.raises(TaskFailed, match="the grant of this task"):
            await ask(app, StateGraph(MessagesState).add_node(act).add_edge(START, "act").compile(), may=may)
        assert ran == []

    async def test_a_task_can_ask_a_model_for_structured_output(self, model, app):
        @app.task
        async def judge() -> bool:
            return (await chat(model).with_structured_output(Verdict, method="function_calling").ainvoke("Go.")).is_fine

        model.calls = [("Verdict", {"is_fine": True})]
        async with app:
            assert await judge.options(may=[]).submit()


class TestAVendorsLibrary:
    @pytest.mark.parametrize("way", ["relay", "guarded"])
    async def test_a_request_with_tools_is_refused(self, model, app, way):
        def send(client, tools):
            with client:
                messages = [{"role": "user", "content": "Go."}]
                return client.chat.completions.create(model="gpt-4o", messages=messages, tools=tools or openai.omit).id

        @app.task(isolation="thread")
        def job(tools: list) -> str:
            if way == "guarded":
                http = guarded(httpx2.Client(verify=CONTEXT))
                return send(openai.OpenAI(base_url=model.url, api_key="key", http_client=http), tools)
            with relay(model.url) as url:
                return send(sdk(url), tools)

        tools = [{"type": "function", "function": {"name": "refund"}}]
        async with app:
            with pytest.raises(TaskFailed, match="cannot check calls of the tool refund"):
                await job.options(may=["refund"]).submit(tools)
            assert model.bodies == []
            assert await job.options(may=[]).submit([])
            assert await job.options(user="ann").submit(tools)

    async def test_a_marked_tool_knows_the_user_and_keeps_to_her_grant(self, model, app):
        @app.task(isolation="thread")
        def job() -> str:
            with relay(model.url):
                return once(refund)(5)

        async with app:
            for may in ([], {"refund": {"euros": {"max": 4}}}):
                with pytest.raises(TaskFailed, match="the grant of this task"):
                    await job.options(may=may).submit()
            await job.options(user="ann", may=UP_TO_50).submit()
        assert ran == [("ann", 5)]
