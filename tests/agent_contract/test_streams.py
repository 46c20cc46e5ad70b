"""The stream of an adapter's agent has calls with ids and results, and approvals that name their calls."""

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langgraph.types import interrupt

from tests.agent_contract.desk import FRAMEWORKS, Desk, close, refund
from tests.agent_contract.test_grants import chat


@pytest.fixture
def desk():
    with Desk() as desk:
        yield desk


def asking_agent(desk, kind):
    if kind == "per_call":
        asks = {"close": {"allowed_decisions": ["approve", "reject"]}}
        middleware = HumanInTheLoopMiddleware(asks, interrupt_mode="per_call")
        return create_agent(chat(desk), [refund, close], middleware=[middleware])
    if kind != "ApprovalRequired":
        return desk.build(kind)
    agent = desk.build("pydantic-ai", [refund])

    @agent.tool(name="close")
    async def close_if_approved(ctx: pydantic_ai.RunContext, order: int):
        if not ctx.tool_call_approved:
            raise pydantic_ai.ApprovalRequired
        return pydantic_ai.ToolReturn(f"closed-{order}", metadata="private")

    return agent


async def stories(desk, agent, request, *, denied=(), batch=1):
    """Return what the stream says of each call. Approvals are answered in batches, the last one first."""
    clerk = desk.app.add("clerk", agent, retries=1)
    calls = {}
    waiting = []
    async with desk.app:
        handle = clerk.submit(request)
        async for _, item in handle.stream(all=True, results=True):
            if item["type"] == "tool_call":
                assert item["id"] not in calls
                calls[item["id"]] = [item["arguments"]["order"]]
            elif item["type"] == "tool_result":
                calls[item["id"]] += [item["status"], item.get("result")]
            elif item["type"] == "approval":
                calls[item["call"]].append(f"may {item['name']}?")
                waiting.append(item)
            if len(waiting) == batch:
                for approval in reversed(waiting):
                    await desk.answer(handle, approval, approves=calls[approval["call"]][0] not in denied)
                waiting.clear()
        assert await handle == "Fine."
        assert not [item async for _, item in handle.stream() if "result" in item or item["type"] == "approval"]
    return sorted(calls.values(), key=str)


@pytest.mark.parametrize("kind", [*FRAMEWORKS, "ApprovalRequired", "per_call"])
async def test_each_call_is_shown_once_with_its_approval_and_its_own_result(desk, kind):
    request = "refund:1+refund:1 close:2+close:2+close:3 close:2+close:4+close:5+refund:1"

    assert await stories(desk, asking_agent(desk, kind), request, denied=[3, 4], batch=3) == [
        *[[1, "done", {"receipt": "receipt-1"}]] * 3,
        *[[2, "may close?", "done", "closed-2"]] * 3,
        [3, "may close?", "refused", None],
        [4, "may close?", "refused", None],
        [5, "may close?", "done", "closed-5"],
    ]


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_call_that_the_next_attempt_repeats_keeps_its_id(desk, framework):
    errors = [ConnectionError("the line is down")]

    async def flaky(order: int) -> int:
        """Fail once."""
        if errors:
            raise errors.pop()
        return order

    agent = desk.build(framework, [flaky], ())
    if framework == "openai-agents":
        agent.tools = [agents.function_tool(flaky, failure_error_function=None)]
    assert await stories(desk, agent, "flaky:1") == [[1, "failed", None, "done", 1]]


async def test_an_interrupt_in_a_tool_names_the_call_and_the_node(desk):
    def wrap(order: int) -> str:
        """Pack an order."""
        return "as a gift" if interrupt("A gift?", response_schema=bool) else "plainly"

    assert await stories(desk, desk.build("langgraph", [wrap], ()), "wrap:1+wrap:2", denied=[2], batch=2) == [
        [1, "may tools?", "done", "as a gift"],
        [2, "may tools?", "done", "plainly"],
    ]


async def test_a_result_that_a_guardrail_may_block_is_not_shown(desk):
    hide = agents.tool_output_guardrail(lambda _: agents.ToolGuardrailFunctionOutput.reject_content("secret"))
    agent = desk.build("openai-agents").clone(tools=[agents.function_tool(refund, tool_output_guardrails=[hide])])

    assert await stories(desk, agent, "refund:1") == [[1, "done", None]]
