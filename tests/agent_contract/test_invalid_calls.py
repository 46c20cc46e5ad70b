"""In every kind of agent, nobody is asked about an invalid call, and a rejected call does not count towards a total."""

import sys
from contextlib import suppress

import agents.mcp
import pydantic_ai
import pytest
from langchain.tools import ToolRuntime
from langchain_core.tools import StructuredTool

from converge.app import TaskFailed, tool
from converge.coordination.approvals import Approvals
from converge.core.errors import ToolParameterError
from tests.agent_contract import test_grants, test_llm_agent
from tests.agent_contract.test_grants import LANGGRAPH, PYDANTIC_AI, SDK, refunds
from tests.mcp.conftest import eventually

LLM_AGENT = test_llm_agent.TestLLMAgent()
TIME_SERVER = ["-m", "mcp_server_time", "--local-timezone", "UTC"]
app = test_grants.app
model = test_grants.model


@pytest.fixture(params=[LLM_AGENT, PYDANTIC_AI, SDK, LANGGRAPH], ids=["llm", "pydantic-ai", "openai", "langgraph"])
def framework(request):
    return request.param


def add(app, framework, agent):
    return framework.add(app, "clerk", agent) if framework is LLM_AGENT else app.add("clerk", agent)


async def approve_first(app, handle):
    """Approve the first request, and return its arguments and what the tools have told the model."""
    approvals = Approvals(app.tasks.store)
    await eventually(approvals.waiting)
    (request,) = approvals.waiting()
    approvals.approve(request.id, by="bea")
    await eventually(lambda: approvals.waiting() or app.tasks.get_task(handle.id).state.is_final)
    assert approvals.waiting() == []
    return request.decision["params"], (await handle).split(" | ")


async def refund(euros: int) -> str:
    """Pay back."""
    return "paid"


@pytest.mark.guarantee("A call that a tool")
@pytest.mark.parametrize("framework", [PYDANTIC_AI, SDK, LANGGRAPH], ids=["pydantic-ai", "openai", "langgraph"])
@pytest.mark.parametrize("grant", [{}, {"user": "ann", "may": ["refund"]}], ids=["no grant", "grant"])
async def test_the_model_is_told_of_invalid_arguments_and_nobody_is_asked(framework, model, app, grant):
    model.calls = refunds("#7", 7)
    clerk = add(app, framework, framework.build(model.url, "Help.", [refund], ["refund"]))
    async with app:
        asked, told = await approve_first(app, clerk.options(**grant).submit("Go."))
    assert asked == {"euros": 7}
    assert "euros" in told[0]
    assert "paid" in told[-1]


async def test_an_argument_that_langgraph_injects_is_not_missing(model, app):
    async def refund(euros: int, runtime: ToolRuntime) -> str:
        """Pay back."""
        return "paid"

    model.calls = refunds("#7", 7)
    clerk = app.add("clerk", LANGGRAPH.build(model.url, "Help.", [refund], ["refund"]))
    async with app:
        asked, _ = await approve_first(app, clerk.submit("Go."))
    assert asked == {"euros": 7}


async def test_a_request_of_langgraph_outlasts_a_tool_that_has_become_stricter(model, app):
    schema = {"type": "object", "properties": {"euros": {"type": "integer"}}}
    paying = StructuredTool(name="refund", description="Pay back.", args_schema=schema, func=lambda euros: "paid")
    model.calls = refunds("#7", 7)
    clerk = app.add("clerk", LANGGRAPH.build(model.url, "Help.", [paying], ["refund"]))
    async with app:
        handle = clerk.submit("Go.")
        await eventually(Approvals(app.tasks.store).waiting)
        await eventually(lambda: app.tasks.get_task(handle.id).assigned_to is None)
        paying.args_schema = {"type": "object", "properties": {"euros": {"type": "string"}}}
        asked, told = await approve_first(app, handle)
    assert asked == {"euros": 7}
    assert "'#7' is not of type 'integer'" in told[0]
    assert "its values differ from those that were approved" in told[1]


@pytest.mark.slow
@pytest.mark.parametrize("framework", [PYDANTIC_AI, SDK], ids=["pydantic-ai", "openai"])
async def test_the_arguments_of_an_mcp_tool_are_checked_against_its_schema(framework, model, app):
    model.calls = [("get_current_time", {"timezone": zone}) for zone in (7, "UTC")]
    agent = framework.build(model.url, "Help.", [], ())

    async def ask(agent):
        clerk = app.add("clerk", agent)
        async with app:
            return await approve_first(app, clerk.submit("Go."))

    if framework is SDK:
        command = {"command": sys.executable, "args": TIME_SERVER}
        options = {"client_session_timeout_seconds": 60, "require_approval": "always"}
        async with agents.mcp.MCPServerStdio(command, **options) as server:
            asked, told = await ask(agent.clone(mcp_servers=[server]))
    else:
        mcp = pytest.importorskip("pydantic_ai.mcp", exc_type=ImportError)
        server = mcp.MCPToolset({"mcpServers": {"time": {"command": sys.executable, "args": TIME_SERVER}}})
        asked, told = await ask(pydantic_ai.Agent(agent.model, toolsets=[server.approval_required()]))
    assert asked == {"timezone": "UTC"}
    assert "7 is not of type 'string'" in told[0]


@tool
async def notify(text: str) -> None:
    """Tell the customer."""


async def rejects():
    raise ToolParameterError("there is no such order")


async def asks_for_a_retry():
    raise pydantic_ai.ModelRetry("there is no such order")


async def calls_another_tool():
    await notify.run({"text": 5})


async def pays_after(app, model, clerk):
    """Ask twice for 45 of 80 euros. Some frameworks fail the first task for the error of its tool."""
    granted = clerk.options(user="ann", may={"refund": {"euros": {"total": 80, "per": 86400}}}, retries=0)
    model.calls = refunds(45)
    async with app:
        with suppress(TaskFailed):
            await granted.ask("Go.")
        told = str(await granted.ask("Go."))
    assert "paid" in told or "35 is left" in told
    return "paid" in told


@pytest.mark.soak_except("llm-rejects", "llm-asks_for_a_retry", "langgraph-calls_another_tool")
@pytest.mark.parametrize("fail", [rejects, asks_for_a_retry, calls_another_tool])
async def test_only_a_rejection_gives_the_amount_back(framework, model, app, fail):
    failures = [fail]

    async def refund(euros: int) -> str:
        """Pay back."""
        if failures:
            await failures.pop()()
        return "paid"

    clerk = add(app, framework, framework.build(model.url, "Help.", [refund], ()))
    assert await pays_after(app, model, clerk) is (fail is rejects)


@pytest.mark.soak_except("llm", "langgraph")
async def test_a_plain_function_gives_its_amount_back(framework, model, app):
    errors = [ToolParameterError("there is no such order")]

    def refund(euros: int) -> str:
        """Pay back."""
        if errors:
            raise errors.pop()
        return "paid"

    assert await pays_after(app, model, add(app, framework, framework.build(model.url, "Help.", [refund], ())))
