"""What the OpenAI Agents SDK adds to the contract of agents. A wait for approval makes the task replay."""

import asyncio
import json
import sys
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from decimal import Decimal

import agents
import pytest
from agents import Agent, GuardrailFunctionOutput, RunContextWrapper, Runner, function_tool, handoff
from agents.mcp import MCPServerStdio
from pydantic import BaseModel

from converge.app import App, TaskFailed, tool
from converge.coordination.approvals import Approvals
from converge.core.identity import Identity
from converge.core.task import TaskState
from converge.extensions.storage.memory import MemoryStore
from converge.openai_agents import OpenAIAgent
from converge.runtime.errors import ConfigError

BOTH_APIS = pytest.mark.parametrize("vendor", ["responses", "chat_completions"], indirect=True)
REFUND = [("refund", {"order": 17})]


class Offer(BaseModel):
    item: str
    price: int


@dataclass
class Visit:
    token: str
    offers: list[Offer] = field(default_factory=list)
    desk: object = None


@function_tool(needs_approval=True)
def refund(order: int) -> str:
    return "refunded"


@function_tool
def find(ctx: RunContextWrapper[Visit], item: str) -> Offer:
    ctx.context.offers.append(offer := Offer(item=item, price=3))
    return offer


async def approved(app, handle):
    """Approve the task's call once it has given up its worker, and return the result."""
    approvals = Approvals(app.tasks.store)
    async with asyncio.timeout(30):
        await handle.stored()
        while (task := app.tasks.get_task(handle.id)).state is TaskState.ASSIGNED or not approvals.waiting():
            if task.state.is_final:
                await handle
                pytest.fail("the task has not waited")
            await asyncio.sleep(0.01)
        [asked] = approvals.waiting()
        approvals.approve(asked.id, by="ann")
        return await handle


def sent(requests):
    return [{key: value for key, value in each.items() if not key.startswith("stream")} for each in requests]


@pytest.mark.soak_except("True-responses", "True-chat_completions", "False-chat_completions")
@BOTH_APIS
@pytest.mark.parametrize("stream", [True, False])
async def test_a_resumed_handoff_sends_what_the_agent_does_alone_and_has_its_effect_once(vendor, stream):
    effects, seen = [], []

    def note(ctx):
        effects.append("handoff")
        ctx.context.desk = "billing"

    class Hooks(agents.RunHooks):
        async def on_tool_start(self, context, agent, tool):
            seen.append((tool.name, len(context.context.offers)))

        async def on_tool_end(self, context, agent, tool, result):
            seen.append(result)

    billing = Agent("billing", model="b", tools=[refund], instructions=lambda ctx, _: repr(ctx.context.offers))
    triage = Agent("triage", model="t", tools=[find], handoffs=[handoff(billing, on_handoff=note)])
    script = {"t": [[("find", {"item": "tea"})], [("transfer_to_billing", {})]], "b": [REFUND, "Done."]}
    vendor.replies = {name: [*each] for name, each in script.items()}
    visits, app = [], App()

    @asynccontextmanager
    async def visit(task):
        visits.append(Visit(task.inputs.get("token")))
        yield visits[-1]

    support = app.add("support", triage, context=visit, hidden=["token"], hooks=Hooks(), stream=stream)
    async with app:
        assert await approved(app, support.submit("Refund it.", token="t0")) == "Done."
    offer = Offer(item="tea", price=3)
    assert visits == [Visit("t0", [offer], "billing")] * 2
    assert effects == ["handoff"]
    assert seen == [("find", 0), offer, ("refund", 1)] * 2 + ["refunded"]
    assert {each.get("stream", False) for each in vendor.requests} == {stream}

    joined, vendor.requests, vendor.replies = vendor.requests, [], script
    state = (await Runner.run(triage, "Refund it.", context=Visit("t0"))).to_state()
    state.approve(*state.get_interruptions())
    assert (await Runner.run(triage, state)).final_output == "Done."
    assert sent(joined) == sent(vendor.requests)


@pytest.mark.quick
async def test_a_session_starts_each_task_with_the_first_agent_as_the_sdk_does(vendor):
    triage, app = Agent("triage", model="t", handoffs=[Agent("billing", model="b")]), App()
    vendor.replies = {"t": [[("transfer_to_billing", {})], "Bye."] * 2, "b": ["Paid."] * 2}
    support = app.add("support", triage).options(session="ann")
    async with app:
        assert [await support.ask("Pay."), await support.ask("Thanks.")] == ["Paid.", "Bye."]
    session = agents.SQLiteSession("ann")
    for prompt in ("Pay.", "Thanks."):
        await Runner.run(triage, prompt, session=session)
    session.close()
    assert sent(vendor.requests[:3]) == sent(vendor.requests[3:])


async def test_a_change_to_the_context_that_cannot_be_stored_is_refused_on_resuming(vendor):
    @function_tool
    def sit(ctx: RunContextWrapper[Visit]) -> str:
        ctx.context.desk = object()
        return "seated"

    vendor.replies, app = {"m": [[("sit", {})], REFUND]}, App()
    support = app.add("support", Agent("a", model="m", tools=[sit, refund]), context=lambda _: Visit("t0"))
    async with app:
        with pytest.raises(TaskFailed, match=r"has changed context\.desk"):
            await approved(app, support.submit("Go."))


async def test_a_resume_gives_the_model_the_same_files_and_objects(vendor):
    class Receipt:
        def __str__(self):
            return "receipt 17"

    @function_tool
    def look(what: str):
        image = agents.ToolOutputImage(image_url="data:image/png;base64,AAAA", detail="low")
        return {"image": [image, agents.ToolOutputText(text="a cup")], "object": Receipt(), "keys": {1: (2,)}}[what]

    calls = [("look", {"what": each}) for each in ("image", "object", "keys")]
    vendor.replies, app = {"m": [calls, REFUND, "Done."]}, App()
    support = app.add("support", Agent("a", model="m", tools=[look, refund]))
    async with app:
        await approved(app, support.submit("Go."))
    _, before, after = (each["input"] for each in vendor.requests)
    assert after[: len(before)] == before
    assert (before[-3]["output"][0]["type"], before[-1]["output"]) == ("input_image", "{1: (2,)}")


async def test_a_resume_does_not_change_a_shared_context_twice(vendor):
    vendor.replies, app, visit = {"m": [[("find", {"item": "tea"})], REFUND, "Done."]}, App(), Visit("t0")
    support = app.add("support", Agent("a", model="m", tools=[find, refund]), context=visit)
    async with app:
        await approved(app, support.submit("Go."))
    assert visit.offers == [Offer(item="tea", price=3)]


@pytest.mark.parametrize("streams", [False, True])
async def test_an_agent_as_a_tool_has_steps_of_its_own_and_can_ask_a_person(vendor, streams):
    events = []
    clerk = Agent("clerk", model="inner", tools=[find, refund])
    tool = clerk.as_tool("clerk", "Asks the clerk.", on_stream=events.append if streams else None)
    vendor.replies = {
        "outer": [[("clerk", {"input": "Refund it."})], "All done."],
        "inner": [[("find", {"item": "tea"}), ("find", {"item": "milk"})], REFUND, "Refunded."],
    }
    if streams:  # a streamed run would keep the worker, so the outer one waits
        vendor.replies["outer"].insert(1, vendor.replies["inner"].pop(1))
    app, visit = App(), Visit("t0")
    support = app.add("support", Agent("boss", model="outer", tools=[tool, refund]), context=visit)
    async with app:
        assert await approved(app, support.options(budget={"requests": 5}).submit("Go.")) == "All done."
    assert sorted(each.item for each in visit.offers) == ["milk", "tea"]
    assert "Refunded." in [each.get("output") for each in vendor.requests[-1]["input"]]
    assert bool(events) == streams


@pytest.mark.parametrize("kind", ["as_tool", "run_sync"])
async def test_a_refusal_by_the_budget_inside_a_tool_is_no_result(vendor, kind):
    clerk, app = Agent("clerk", model="inner"), App()

    @function_tool
    def ask(input: str) -> str:  # noqa: A002  # as `as_tool` names it
        loop = asyncio.new_event_loop()
        asyncio.set_event_loop(loop)
        try:
            return Runner.run_sync(clerk, input).final_output
        finally:
            loop.close()

    tools = [clerk.as_tool("ask", "") if kind == "as_tool" else ask]
    vendor.replies = {"outer": [[("ask", {"input": "Help."})]]}
    support = app.add("support", Agent("boss", model="outer", tools=tools, tool_use_behavior="stop_on_first_tool"))
    async with app:
        with pytest.raises(TaskFailed, match="budget"):
            await support.options(budget={"requests": 1}, retries=2).ask("Go.")
    assert len(vendor.requests) == 1


async def test_the_agent_of_a_guardrail_is_recorded_and_a_tripwire_is_not_retried(vendor):
    @agents.input_guardrail
    async def on_topic(ctx, agent, request):
        verdict = await Runner.run(Agent("judge", model="judge"), request)
        return GuardrailFunctionOutput(None, tripwire_triggered=verdict.final_output == "no")

    vendor.replies, app = {"judge": ["yes", "no"], "m": [REFUND, "Done.", "Off topic."]}, App()
    support = app.add("support", Agent("a", model="m", tools=[refund], input_guardrails=[on_topic]))
    async with app:
        assert await approved(app, support.submit("Refund it.")) == "Done."
        with pytest.raises(TaskFailed, match="InputGuardrailTripwireTriggered"):
            await support.options(retries=2).ask("Do my homework.")
    assert len(vendor.asked("judge")) == 2


async def test_a_deploy_may_edit_the_instructions_and_a_timeout_does_not_count_the_wait(vendor):
    async def slow(order: int) -> str:
        await asyncio.sleep(order)
        return "refunded"

    tool = function_tool(slow, needs_approval=lambda _ctx, given, _id: given["order"] == 0, timeout=0.05)
    versions, app = iter(range(9)), App()
    vendor.replies = {"m": [[("slow", {"order": 0}), ("slow", {"order": 60})], "Done."]}
    support = app.add("support", Agent("a", model="m", tools=[tool], instructions=lambda _c, _a: f"v{next(versions)}"))
    async with app:
        assert await approved(app, support.submit("Go.")) == "Done."
    assert [each["instructions"] for each in vendor.requests] == ["v0", "v2"]
    done, late = (each["output"] for each in vendor.requests[-1]["input"][-2:])
    assert (done, "timed out" in late) == ("refunded", True)


@pytest.mark.quick
async def test_a_retry_runs_only_the_tool_that_has_raised(vendor):
    calls = []

    @function_tool(failure_error_function=None)
    async def pay(item: str) -> str:
        await asyncio.sleep(0.05 if item == "tea" else 0.01)
        calls.append(item)
        if calls == ["milk"]:
            raise ConnectionError("the bank is down")
        return "paid"

    vendor.replies, app = {"m": [[("pay", {"item": "tea"}), ("pay", {"item": "milk"})], "Done."]}, App()
    support = app.add("support", Agent("a", model="m", tools=[pay]))
    async with app:
        assert await support.options(retries=1).ask("Go.") == "Done."
    assert calls == ["milk", "tea", "milk"]


async def test_the_responses_api_repeats_a_cut_stream_and_rejects_an_incomplete_reply(vendor):
    vendor.replies, app = {"m": ["cut", "Whole.", "too long", "too long"]}, App()
    support, plain = app.add("support", Agent("a", model="m")), app.add("plain", Agent("a", model="m"), stream=False)
    async with app:
        assert await support.ask("Go.") == "Whole."
        for each in (support, plain):
            with pytest.raises(TaskFailed, match="cut off the reply"):
                await each.options(retries=0).ask("Go.")


@pytest.mark.quick
async def test_returning_sets_the_output_type_also_after_a_handoff(vendor):
    triage, app = Agent("triage", model="t", handoffs=[Agent("billing", model="b")]), App()
    replies = ['{"item": "tea", "price": 3}', '{"response": ["0.10"]}', '{"response": "many"}']
    vendor.replies = {"t": [[("transfer_to_billing", {})], *replies[1:]], "b": replies[:1]}
    support = app.add("support", triage)
    async with app:
        assert await support.returning(Offer).ask("Go.") == Offer(item="tea", price=3)
        assert await support.returning(list[Decimal]).ask("Go.") == [Decimal("0.10")]
        with pytest.raises(TaskFailed, match="the output of 'triage' does not fit the task"):
            await support.returning(int).ask("Go.")
    assert "price" in json.dumps(vendor.asked("b")[0]["text"]["format"])


async def test_output_guardrails_get_the_type_of_their_agent_and_it_can_still_bid(vendor):
    class Bid(BaseModel):
        reason: str
        bid: float

    outputs = []

    @agents.output_guardrail
    def check(ctx, agent, output):
        outputs.append(output)
        return GuardrailFunctionOutput(None, tripwire_triggered=False)

    vendor.replies, app = {"m": ['{"reason": "cheap", "bid": 4}']}, App()
    pool = app.pool("market")
    pool.add(app.add("buyer", Agent("a", model="m", output_type=Bid, output_guardrails=[check])))
    async with app.workers():
        assert (await pool.auction("tea"))[:2] == ("buyer", 4)
    assert outputs == [Bid(reason="cheap", bid=4)]


async def test_run_config_and_max_turns_reach_the_run(vendor):
    vendor.replies, app = {"other": [[("find", {"item": "tea"})]]}, App()
    config = {"model": "other", "model_settings": {"temperature": 0.25}}
    agent = Agent("a", model="m", tools=[find])
    support = app.add("support", agent, run_config=config, max_turns=1, context=Visit("t0"))
    async with app:
        with pytest.raises(TaskFailed, match="MaxTurnsExceeded"):
            await support.ask("Go.")
    assert [each["temperature"] for each in vendor.requests] == [0.25]


@pytest.mark.soak
async def test_a_rule_covers_the_tool_of_an_mcp_server_that_the_worker_connects(vendor):
    command = {"command": sys.executable, "args": ["-m", "mcp_server_time", "--local-timezone", "UTC"]}
    server = MCPServerStdio(command, client_session_timeout_seconds=60)
    vendor.replies = {"m": [[("get_current_time", {"timezone": "Asia/Tokyo"})], "Late."]}
    app, rule = App(), {"needed_for": ["InvokeTool:get_current_time"], "optional_tools": ["get_current_time"]}
    agent = Agent("a", model="m", mcp_servers=[server])
    support = app.add("support", agent, approvals=rule)
    app.add("twin", agent)  # shares the server
    async with app:
        assert await approved(app, support.submit("Time?")) == "Late."
    assert "+09:00" in json.dumps(vendor.requests[-1]["input"][-1])
    assert server.session is None


def hosted(**config):
    return agents.HostedMCPTool({"type": "mcp", "server_label": "docs", **config})


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"agent": object()}, "give the object that Agent"),
        ({"agent": Agent("a", tools=[agents.LocalShellTool(print)])}, "is a LocalShellTool.*use a function_tool"),
        ({"agent": Agent("a", handoffs=[Agent("b", tools=[hosted()])])}, "of 'b' cannot ask a person"),
        ({"agent": Agent("a", tools=[Agent("b", tools=[hosted()]).as_tool("b", "")])}, "of 'b' cannot ask a person"),
        ({"agent": Agent("a", handoffs=[agents.Handoff("go", "", {}, print, "b")])}, r"make it with handoff\("),
        ({"agent": Agent("a"), "run_config": {"modle": "m"}}, "modle"),
        ({"agent": Agent("a"), "context": Visit}, "give a function of the task"),
        ({"agent": Agent("a"), "hooks": agents.AgentHooks()}, "give an instance of RunHooks"),
    ],
)
def test_what_cannot_be_supported_is_refused_at_the_start(options, text):
    with pytest.raises(ConfigError, match=text):
        OpenAIAgent(Identity.generate(), **options)


@pytest.mark.parametrize("memory", [{}, {"tool_calls": False}, {"messages": 0}])
async def test_with_keep_handoffs_a_session_goes_on_with_the_agent_that_has_answered(vendor, memory):
    billing, store = Agent("billing", model="b"), MemoryStore()
    triage = Agent("triage", model="t", handoffs=[billing])
    billing.handoffs.append(triage)
    vendor.replies = {
        "t": [[("transfer_to_billing", {})], "Hello, Bob.", "Bye.", [("transfer_to_billing", {})], "Only me."],
        "b": ["Which invoice?", "Paid.", [("transfer_to_triage", {})], "Again?"],
    }
    turns = [("ann", "Which invoice?"), ("bob", "Hello, Bob."), ("ann", "Paid."), ("ann", "Bye."), ("ann", "Again?")]
    deploys = [(triage, turns), (Agent("triage", model="t"), [("ann", "Only me.")])]
    for agent, expected in deploys:
        app = App(store)
        support = app.add("support", agent, keep_handoffs=True, memory=memory)
        async with app:
            assert [(who, await support.options(session=who).ask("…")) for who, _ in expected] == expected


async def test_keep_handoffs_refuses_two_agents_of_one_name():
    app = App("memory")
    app.add("support", Agent("a", handoffs=[Agent("b", handoffs=[Agent("a")])]), keep_handoffs=True)
    with pytest.raises(ConfigError, match="two are named 'a'"):
        async with app:
            pass


async def test_a_function_that_is_marked_by_converge_waits_for_approval(vendor):
    @tool(approval=True)
    def refund(order: int) -> str:
        return "refunded"

    vendor.replies, app = {"m": [REFUND, "Done."]}, App()
    clerk = app.add("clerk", Agent("clerk", model="m", tools=[function_tool(refund)]))
    async with app:
        assert await approved(app, clerk.submit("Refund it.")) == "Done."
