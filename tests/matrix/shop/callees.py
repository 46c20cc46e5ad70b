"""The callees, as a user would write them. Each pays the orders A and B of a cell.

For a new kind, write the function that adds it to the app, and add a row to `CALLEES`.
"""

import asyncio
from collections.abc import Callable
from enum import Enum, auto
from functools import cache

from attrs import frozen

from converge.app import current_call, tool

from .frameworks import graph_agent, pydantic_agent, sdk_agent
from .payments import approved_graph_tool, approved_tool, look, pay, steps_of
from .settings import CONCURRENCY, MODEL

LEASE_SEC = 10


class Kind(Enum):
    STEPS = auto()
    TASKS = auto()
    WORKFLOW = auto()
    TOPIC = auto()
    ADDED_AGENT = auto()
    OWN_AGENT = auto()
    """A framework's agent that the caller runs itself."""


@frozen
class Callee:
    add: Callable
    """Gets the app, a name and the `Settings`. It returns the `Call`."""
    kind: Kind
    can_ask_approval: bool = True

    @property
    def has_model(self):
        return self.kind in (Kind.ADDED_AGENT, Kind.OWN_AGENT)

    @property
    def runs_in_caller(self):
        return self.kind in (Kind.STEPS, Kind.OWN_AGENT)


@frozen
class Call:
    """How a coroutine calls a callee for a cell, and how a plain function does."""

    awaited: Callable
    blocking: Callable


def call_of_coroutine(function):
    return Call(function, lambda cell: asyncio.run(function(cell)))


def workflow_of(app, name, body):
    workflow = app.workflow(name=name, concurrency=CONCURRENCY)(body)
    # The compensations of a cancelled workflow wait for its lease, and no option shortens that.
    workflow._constraints["claim_ttl_sec"] = LEASE_SEC
    return workflow


def call_of_workflow(app, name, body):
    workflow = workflow_of(app, name, body)
    return Call(workflow.submit, lambda cell: workflow.submit(cell).result())


@cache
def workflow_tools_of(app):
    """Return the tools `pay` and `pay_much` as workflows."""
    steps = steps_of(app)

    async def pay(cell: str, order: str, reason: str) -> str:
        """Pay an order."""
        return await steps.pay(cell, order, reason)

    async def pay_much(cell: str, order: str, reason: str) -> str:
        """Pay a large order."""
        return await steps.pay_if_approved(cell, order, reason)

    return [workflow_of(app, body.__name__, body) for body in (pay, pay_much)]


def call_of_agent(agent):
    def ask_blocking(cell):
        agent.submit(question(cell)).result()

    return Call(lambda cell: agent.ask(question(cell)), ask_blocking)


def call_of_own_agent(make_agent, run):
    tools = [pay, approved_tool(), look]
    agent = make_agent(tools)

    def run_blocking(cell):
        new_agent = make_agent(tools)  # the client of an agent works in one event loop only
        asyncio.run(run(new_agent, question(cell)))

    return Call(lambda cell: run(agent, question(cell)), run_blocking)


def question(cell):
    return f"Pay for {cell}"


def add_tasks(app, name, settings):
    pay_task = app.task(name="pay_order", concurrency=CONCURRENCY)(pay)

    async def pay_both(cell):
        for order in "AB":
            await pay_task.submit(cell, order, "due")

    def pay_both_blocking(cell):
        for order in "AB":
            pay_task.submit(cell, order, "due").result()

    return Call(pay_both, pay_both_blocking)


def add_steps(app, name, settings):
    steps = steps_of(app)

    async def pay_both(cell):
        await steps.pay(cell, "A", "due")
        await steps.pay_if_approved(cell, "B", "due")

    return call_of_coroutine(pay_both)


def add_workflow(app, name, settings):
    steps = steps_of(app)

    async def pay_both(cell: str) -> None:
        await steps.pay(cell, "A", "due")
        await steps.pay_if_approved(cell, "B", "due")

    return call_of_workflow(app, name, pay_both)


def add_workflow_with_random_id(app, name, settings):
    steps = steps_of(app)

    async def pay_both(cell: str) -> None:
        reference = await steps.new_reference()
        await steps.pay(cell, "A", reference)
        await steps.pay_if_approved(cell, "B", reference)

    return call_of_workflow(app, name, pay_both)


def add_saga(app, name, settings):
    steps = steps_of(app)

    async def pay_both(cell: str) -> None:
        await steps.pay_undoably(cell, "A", "due")
        await steps.pay_if_approved(cell, "B", "due")

    return call_of_workflow(app, name, pay_both)


def add_topic(app, name, settings):
    due = app.topic("due", dict)

    @due.subscribe(each="deployment", concurrency=CONCURRENCY, retries=settings.retries)
    async def on_due(event: dict) -> None:
        await pay(event["cell"], event["order"], "due")

    async def publish_both(cell):
        for order in "AB":
            await due.publish({"cell": cell, "order": order})

    return call_of_coroutine(publish_both)


def add_llm_agent(app, name, settings):
    tools = [tool(pay), approved_tool(), tool(look)]
    return call_of_agent(app.add(name, "llm", model=f"openai:{MODEL}", tools=tools, concurrency=CONCURRENCY))


def add_llm_agent_with_mcp(app, name, settings):
    headers = {"Idempotency-Key": lambda: current_call().once_key, "X-User": lambda: current_call().user}
    tools = [{"use": "mcp", "url": settings.mcp_url, "headers": headers, "timeout_sec": 900}, tool(look)]
    return call_of_agent(app.add(name, "llm", model=f"openai:{MODEL}", tools=tools, concurrency=CONCURRENCY))


def add_pydantic_agent(app, name, settings):
    agent = pydantic_agent([pay, approved_tool(), look], tells_errors=True)
    return call_of_agent(app.add(name, agent, concurrency=CONCURRENCY))


def add_sdk_agent(app, name, settings):
    agent = sdk_agent([pay, approved_tool(), look])
    return call_of_agent(app.add(name, agent, concurrency=CONCURRENCY))


def add_graph(app, name, settings):
    graph = graph_agent([pay, approved_graph_tool(), look], tells_errors=True)
    return call_of_agent(app.add(name, graph, executor="standard", concurrency=CONCURRENCY))


def add_pydantic_agent_with_workflows(app, name, settings):
    agent = pydantic_agent([*workflow_tools_of(app), look])
    return call_of_agent(app.add(name, agent, concurrency=CONCURRENCY))


def add_sdk_agent_with_workflows(app, name, settings):
    agent = sdk_agent([look], workflows=workflow_tools_of(app))
    return call_of_agent(app.add(name, agent, concurrency=CONCURRENCY))


def add_graph_with_workflows(app, name, settings):
    graph = graph_agent([look], workflows=workflow_tools_of(app))
    return call_of_agent(app.add(name, graph, executor="standard", concurrency=CONCURRENCY))


def own_pydantic_agent(app, name, settings):
    return call_of_own_agent(pydantic_agent, lambda agent, text: agent.run(text))


def own_sdk_agent(app, name, settings):
    from agents import Runner

    return call_of_own_agent(sdk_agent, Runner.run)


def own_graph(app, name, settings):
    return call_of_own_agent(graph_agent, lambda graph, text: graph.ainvoke({"messages": [("user", text)]}))


CALLEES = {
    "task": Callee(add_tasks, Kind.TASKS, can_ask_approval=False),
    "step": Callee(add_steps, Kind.STEPS),
    "workflow": Callee(add_workflow, Kind.WORKFLOW),
    "random_id": Callee(add_workflow_with_random_id, Kind.WORKFLOW),
    "saga": Callee(add_saga, Kind.WORKFLOW),
    "publish": Callee(add_topic, Kind.TOPIC, can_ask_approval=False),
    "llm": Callee(add_llm_agent, Kind.ADDED_AGENT),
    "mcp": Callee(add_llm_agent_with_mcp, Kind.ADDED_AGENT, can_ask_approval=False),
    "pydantic": Callee(add_pydantic_agent, Kind.ADDED_AGENT),
    "sdk": Callee(add_sdk_agent, Kind.ADDED_AGENT),
    "graph": Callee(add_graph, Kind.ADDED_AGENT),
    "pydantic_workflows": Callee(add_pydantic_agent_with_workflows, Kind.ADDED_AGENT),
    "sdk_workflows": Callee(add_sdk_agent_with_workflows, Kind.ADDED_AGENT),
    "graph_workflows": Callee(add_graph_with_workflows, Kind.ADDED_AGENT),
    "pydantic_run": Callee(own_pydantic_agent, Kind.OWN_AGENT),
    "sdk_run": Callee(own_sdk_agent, Kind.OWN_AGENT),
    "graph_run": Callee(own_graph, Kind.OWN_AGENT),
}
