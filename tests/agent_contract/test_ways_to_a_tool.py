"""Each way in which a model can reach a tool, against an approval, a grant and a total.

In each cell, the model calls `refund` three times, mostly for 40 euros. A new way is one more row of `WAYS`.
"""

import asyncio
import json
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import httpx2
import pytest
from attrs import evolve
from langchain_core.tools import tool as langchain_tool
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from openai import AsyncOpenAI
from pydantic_ai import Agent, FunctionToolset, Tool

from converge.adapters import AgentSteps, ToolTraits
from converge.app import App, TaskFailed, Worker, tool
from converge.coordination.approvals import Approvals
from converge.core.agent import Outcome
from converge.core.decisions import InvokeTool
from converge.extensions.llm import ChatMessage, Guard, InnerCall, LLMAgent, OpenAIProvider, guarded, once, relay
from converge.extensions.llm.adapters import OfferedTools
from converge.plugins import default_manager
from converge.pydantic_ai import durable
from converge.runtime.errors import ConfigError, Refused
from converge.runtime.executor import StandardExecutor
from tests.agent_contract.test_grants import LANGGRAPH, PYDANTIC_AI, SDK, Model, refunds
from tests.integrations.langgraph.own_nodes import graph_with_own_node

FRAMEWORKS = {"pydantic-ai": PYDANTIC_AI, "openai-agents": SDK, "langgraph": LANGGRAPH}
ENFORCED = None
ADD_IT = "app.add"
MOVE_IT = "Give that tool to the outer agent"
ON_THE_WAY = {"consult": {}, "cashier": {}}
APPROVALS = {"approval": True, "approval by a rule": lambda euros: euros > 100}
GRANTS = {"grant": ON_THE_WAY, "total": ON_THE_WAY | {"refund": {"euros": {"total": 100}}}}


class Shop(NamedTuple):
    app: App
    refund: Callable
    url: str
    """Of the model that calls `refund`."""
    outer: Model
    """A model that calls `consult`."""
    amounts: tuple[int, ...] = ()


class Way(NamedTuple):
    """`build` returns what gets the task. The other fields are `ENFORCED`, or a part of the cure in the refusal."""

    build: Callable[[Shop], object]
    approval: str | None = ENFORCED
    grant: str | None = ENFORCED
    total: str | None = ENFORCED
    executor: Callable | None = None
    """Takes the function that pays, and returns the class of the app's executor."""
    hides_rule: bool = False
    """Whether a wrapper may change the arguments, so that each call asks."""


# -- agents with steps


def add_llm_agent(app, name, url, kind=LLMAgent, **options):
    return app.add(name, kind, OpenAIProvider("key", "gpt-4o-mini", base_url=url), "Help.", **options)


def llm_agent(shop, kind=LLMAgent):
    return add_llm_agent(shop.app, "cashier", shop.url, kind, tools=[shop.refund])


class Deciding(LLMAgent):
    async def decide(self, messages, tasks):
        return await super().decide(messages, tasks)


def task_function_as_tool(shop):
    return llm_agent(shop._replace(refund=shop.app.task(shop.refund)))


def specialist(shop):
    shop.outer.calls = [("cashier", {"request": "Go."})]
    return add_llm_agent(shop.app, "desk", shop.outer.url, tools=[llm_agent(shop)])


def handoff(shop):
    shop.outer.calls = [("transfer_to_cashier", {})]
    return add_llm_agent(shop.app, "desk", shop.outer.url, handoffs=[llm_agent(shop)])


def added(framework, shop):
    return shop.app.add("cashier", framework.build(shop.url, "Help.", [shop.refund], ()))


def workflow_as_tool(build, shop):
    return build(shop._replace(refund=shop.app.workflow(shop.refund)))


def with_once(build, shop):
    return build(shop._replace(refund=tool(once(shop.refund))))


def dynamic_toolset(shop):
    agent = PYDANTIC_AI.build(shop.url, "Help.", [], ())
    agent.toolset(lambda _ctx: FunctionToolset([Tool(shop.refund, name="pay")]).renamed({"refund": "pay"}))
    return shop.app.add("cashier", agent)


def toolset_of_the_run(shop):
    agent = PYDANTIC_AI.build(shop.url, "Help.", [], ())
    return shop.app.add("cashier", agent, run={"toolsets": [FunctionToolset([shop.refund])]})


def behind_a_partial(shop):
    model = PYDANTIC_AI.build(shop.url, "Help.", [], ()).model
    wrapped = Tool.from_schema(partial(shop.refund), "refund", "Pay.", shop.refund.parameters)
    return shop.app.add("cashier", Agent(model, tools=[wrapped]))


def durable_agent(shop):
    agent = durable(PYDANTIC_AI.build(shop.url, "Help.", [shop.refund], ()))
    return in_workflow(shop, partial(PYDANTIC_AI.run_alone, agent, "Go."))


def sdk_agent_as_tool(shop):
    shop.outer.calls = [("consult", {"input": "Go."})]
    inner = SDK.build(shop.url, "Help.", [shop.refund], ()).as_tool("consult", "Ask.")
    return shop.app.add("desk", SDK.build(shop.outer.url, "Help.", [], ()).clone(tools=[inner]))


def graph_in_a_node(shop, checkpointer):
    async def node(state):
        inner = LANGGRAPH.build(shop.url, "Help.", [shop.refund], ())
        inner.checkpointer = checkpointer
        return await inner.ainvoke(state)

    return shop.app.add("desk", StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile())


def own_node(shop):
    @langchain_tool
    @tool(approval=shop.refund.approval)
    def refund(euros: int) -> str:
        """Pay back."""
        return asyncio.run(shop.refund(euros))

    return graph_with_own_node(ChatOpenAI(model="gpt-4o-mini", base_url=shop.url, api_key="key"), [refund])


def run_own_node(shop):
    return LANGGRAPH.run_alone(own_node(shop), "Go.")


def adapter(make_call, shop):
    class Adapter(Worker):
        durable = True

        async def work(self, task):
            steps = AgentSteps()
            traits = ToolTraits("refund", function=shop.refund, parse=dict)
            told = []
            for key, euros in zip("abc", shop.amounts, strict=True):
                use = steps.use(traits, {"euros": euros}, key=key)
                told.append(await make_call(use, partial(shop.refund, euros=euros)))
            return told

    return shop.app.add("cashier", Adapter)


async def call_as_step(use, pay):
    return (await use.run(lambda _is_approved: pay())).error


async def call_in_block(block, pay):
    try:
        async with block:
            return await pay()
    except Refused as refused:
        return str(refused)


# -- agents without steps, and the places in which they can run


def run_framework(framework, shop):
    return framework.run_alone(framework.build(shop.url, "Help.", [shop.refund], ()), "Go.")


async def run_with_inner_calls(shop):
    blocks = [InnerCall("refund", {"euros": 40}, needs_approval=shop.refund.approval) for _ in range(3)]
    return str([await call_in_block(block, partial(shop.refund, euros=40)) for block in blocks])


async def run_with_guard(shop):
    if (guard := Guard.current()) is not None:
        guard.call("small", [ChatMessage("user", "Go.")], offered=OfferedTools(functions=["refund"]))
    return await run_with_inner_calls(shop)


async def run_own_loop(client, refund):
    messages = [{"role": "user", "content": "Go."}]
    tools = [{"type": "function", "function": {"name": "refund"}}]
    while True:
        reply = await client.chat.completions.create(model="gpt-4o-mini", messages=messages, tools=tools)
        if not (calls := reply.choices[0].message.tool_calls):
            return "done"
        result = await refund(**json.loads(calls[0].function.arguments))
        messages.append({"role": "tool", "content": result})


async def run_behind_relay(shop, mark=once):
    async with relay(shop.url) as url, AsyncOpenAI(base_url=url, api_key="key") as client:
        return await run_own_loop(client, mark(shop.refund))


async def run_behind_relay_without_once(shop):
    return await run_behind_relay(shop, mark=lambda function: function)


async def run_with_guarded_client(shop):
    async with AsyncOpenAI(base_url=shop.url, api_key="key", http_client=guarded(httpx2.AsyncClient())) as client:
        return await run_own_loop(client, shop.refund)


def in_task(shop, run):
    @shop.app.task
    async def complaint(text: str) -> str:
        return await run()

    return complaint


def in_workflow(shop, run):
    @shop.app.workflow
    async def complaint(text: str) -> str:
        return await run()

    return complaint


def in_step(shop, run):
    @shop.app.step
    async def answer() -> str:
        return await run()

    return in_workflow(shop, answer)


def in_tool(shop, run):
    @tool
    async def consult() -> str:
        """Ask a specialist."""
        return await run()

    return add_llm_agent(shop.app, "desk", shop.outer.url, tools=[consult])


def without_steps(run, place):
    return lambda shop: place(shop, partial(run, shop))


# -- executors of plugins


def subclass_that_pays(pay):
    class Paying(StandardExecutor):
        async def execute(self, decisions):
            outcomes = []
            for decision in decisions:
                if isinstance(decision, InvokeTool) and decision.tool_name == "refund":
                    outcomes.append(Outcome(decision, "done", await pay(**decision.params)))
                else:
                    outcomes += await super().execute([decision])
            return outcomes

    return Paying


def subclass_that_copies(_pay):
    class Copying(StandardExecutor):
        async def execute(self, decisions):
            outcomes = await super().execute([evolve(decision) for decision in decisions])
            return [evolve(outcome, decision=decision) for outcome, decision in zip(outcomes, decisions, strict=True)]

    return Copying


def handler_that_pays(pay):
    class Handling(StandardExecutor):
        def __init__(self, agent_id, **context):
            handlers = {InvokeTool: lambda decision: pay(**decision.params)}
            super().__init__(agent_id, **context | {"custom_handlers": handlers})

    return Handling


def wrapper(_pay):
    class Wrapping:
        def __init__(self, agent_id, **context):
            self.execute = StandardExecutor(agent_id, **context).execute

    return Wrapping


def stranger_that_pays(pay):
    class Stranger:
        """Accepts the rules, and ignores them."""

        def __init__(self, agent_id, task_manager, **_rules):
            self.execute = subclass_that_pays(pay)(agent_id, task_manager=task_manager).execute

    return Stranger


WAYS = {
    "LLMAgent": Way(llm_agent),
    "LLMAgent with decide": Way(partial(llm_agent, kind=Deciding)),
    "LLMAgent with once": Way(partial(with_once, llm_agent), hides_rule=True),
    "a task function as a tool": Way(task_function_as_tool),
    "a workflow as a tool": Way(partial(workflow_as_tool, llm_agent)),
    "a specialist": Way(specialist),
    "a handoff": Way(handoff),
    "added pydantic-ai": Way(partial(added, PYDANTIC_AI)),
    "added pydantic-ai with once": Way(partial(with_once, partial(added, PYDANTIC_AI)), hides_rule=True),
    "a dynamic toolset": Way(dynamic_toolset),
    "a toolset of the run": Way(toolset_of_the_run),
    "a partial": Way(behind_a_partial, hides_rule=True),
    "durable(agent)": Way(durable_agent),
    "a workflow as a tool of durable(agent)": Way(partial(workflow_as_tool, durable_agent)),
    "added openai-agents": Way(partial(added, SDK)),
    "as_tool": Way(sdk_agent_as_tool),
    "added langgraph": Way(partial(added, LANGGRAPH)),
    "added langgraph with once": Way(partial(with_once, partial(added, LANGGRAPH)), hides_rule=True),
    "a subgraph": Way(partial(graph_in_a_node, checkpointer=None)),
    "a subgraph without checkpoints": Way(partial(graph_in_a_node, checkpointer=False), approval=MOVE_IT),
    "a node that passes on arguments": Way(
        lambda shop: shop.app.add("cashier", own_node(shop)), approval="call interrupt() in the node"
    ),
    "ToolUse.run": Way(partial(adapter, call_as_step)),
    "with ToolUse": Way(partial(adapter, call_in_block), approval="await `approve()`"),
    "InnerCall in a task": Way(without_steps(run_with_inner_calls, in_task), approval=ADD_IT),
    "Guard.call in a task": Way(without_steps(run_with_guard, in_task), ADD_IT, ADD_IT, ADD_IT),
    "Guard.call in a tool": Way(without_steps(run_with_guard, in_tool), MOVE_IT, ADD_IT, ADD_IT),
    "the relay": Way(without_steps(run_behind_relay, in_task), ADD_IT, "leave out `may`", "leave out `may`"),
    "the relay without once": Way(
        without_steps(run_behind_relay_without_once, in_task), ADD_IT, "leave out `may`", "leave out `may`"
    ),
    "a guarded client": Way(
        without_steps(run_with_guarded_client, in_task), ADD_IT, "leave out `may`", "leave out `may`"
    ),
}
for name, framework in FRAMEWORKS.items():
    WAYS[f"a workflow as a tool of {name}"] = Way(partial(workflow_as_tool, partial(added, framework)))
    for place in (in_task, in_step, in_workflow, in_tool):
        build = without_steps(partial(run_framework, framework), place)
        WAYS[f"{name} {place.__name__}"] = Way(build, MOVE_IT if place is in_tool else ADD_IT, total=ADD_IT)
for place in (in_task, in_step, in_tool):
    build = without_steps(run_own_node, place)
    WAYS[f"such a node {place.__name__}"] = Way(build, MOVE_IT if place is in_tool else ADD_IT, total=ADD_IT)
for executor in (subclass_that_pays, subclass_that_copies, handler_that_pays, wrapper, stranger_that_pays):
    agents = ["LLMAgent", "LLMAgent with decide", "ToolUse.run"]
    if executor in (subclass_that_copies, wrapper):  # only its adapter knows the form of a framework's result
        agents += ["added pydantic-ai", "added openai-agents"]
    for name in agents:
        WAYS[f"{name} under a {executor.__name__}"] = WAYS[name]._replace(executor=executor)


async def finish(app, handle, paid):
    """Approve the first request, and deny the others. Return what the task has said, or why it has failed."""
    approvals = Approvals(app.tasks.store)
    await handle.stored()
    while not app.tasks.get_task(handle.id).state.is_final:
        for request in approvals.waiting():
            if len(approvals.all()) == 1:
                assert paid == []
                approvals.approve(request.id, by="staff")
            else:
                approvals.deny(request.id, by="staff")
        await asyncio.sleep(0.01)
    try:
        return str(await handle)
    except TaskFailed as failed:
        return failed.reason


@pytest.mark.guarantee("No executor or handler skips")
@pytest.mark.guarantee("However a model calls a")
@pytest.mark.parametrize("rule", ["none", "approval", "approval by a rule", "grant", "total"])
@pytest.mark.parametrize("way", WAYS)
async def test_each_way_enforces_each_rule_or_refuses_with_the_cure(way, rule, caplog):
    paid = []

    @tool(approval=APPROVALS.get(rule, False))
    async def refund(euros: int) -> str:
        """Pay back."""
        paid.append(euros)
        return "paid"

    executor = StandardExecutor if WAYS[way].executor is None else WAYS[way].executor(refund)
    app = App("memory", executor="own")
    with default_manager().override("executor", "own", executor), Model() as model, Model() as outer:
        amounts = (400, 40, 400) if rule == "approval by a rule" else (40, 40, 40)
        model.calls = refunds(*amounts)
        outer.calls = [("consult", {})]
        entry = WAYS[way].build(Shop(app, refund, model.url, outer, amounts))
        if rule in GRANTS:
            entry = entry.options(user="ann", may=GRANTS[rule])
        try:
            async with app:
                said = await finish(app, entry.submit("Go."), paid)
        except ConfigError as error:
            said = str(error)

    cure = getattr(WAYS[way], "approval" if rule in APPROVALS else rule, ENFORCED)
    if cure is not ENFORCED:
        assert paid == [] or (rule == "approval by a rule" and paid == [40])
        assert cure in said + caplog.text
        return
    payments = {"none": [40] * 3, "approval": [40], "approval by a rule": [400, 40], "grant": [], "total": [40] * 2}
    if WAYS[way].hides_rule:
        payments["approval by a rule"] = [400]
    reasons = {"approval": "denied it", "grant": "does not allow refund", "total": "20 is left"}
    reasons["approval by a rule"] = reasons["approval"]
    assert paid == payments[rule], said
    if rule in reasons:
        assert reasons[rule] in said + str(model.bodies)
