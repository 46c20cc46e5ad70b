"""When a `@tool(approval=True)` still runs without Converge asking, and the odd places in which it must not."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps

import pytest
from agents import Runner
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from pydantic_ai import Agent, DeferredToolRequests, ToolOutput

from converge.app import App, GiveUp, tool
from converge.extensions.llm import once
from converge.pydantic_ai import durable
from tests.agent_contract import test_ways_to_a_tool as ways
from tests.agent_contract.test_grants import PYDANTIC_AI, SDK, Model, chat, refunds
from tests.agent_contract.test_ways_to_a_tool import FRAMEWORKS, add_llm_agent, finish

paid = []


@tool(approval=True)
async def refund(euros: int) -> str:
    """Pay back."""
    paid.append(euros)
    return "paid"


@pytest.fixture
def model():
    paid.clear()
    with Model() as model:
        model.calls = refunds(40)
        yield model


async def in_task(run):
    app = App("memory")

    @app.task
    async def complaint() -> None:
        await run()

    async with app:
        await complaint.submit()


async def approve_with_pydantic_ai(model, function):
    agent = PYDANTIC_AI.build(model.url, "Help.", [function], ["refund"])
    first = await agent.run("Go.", output_type=[str, DeferredToolRequests])
    assert paid == []
    results = first.output.build_results(approve_all=True)
    await agent.run(message_history=first.all_messages(), deferred_tool_results=results)


async def approve_with_the_sdk(model, function):
    agent = SDK.build(model.url, "Help.", [function], ["refund"])
    first = await Runner.run(agent, "Go.")
    assert paid == []
    state = first.to_state()
    state.approve(first.interruptions[0])
    await Runner.run(agent, state)


async def approve_with_langchain(model, function, answer=None, **options):
    middleware = HumanInTheLoopMiddleware({"refund": True}, **options)
    graph = create_agent(chat(model), [function], middleware=[middleware], checkpointer=InMemorySaver())
    config = {"configurable": {"thread_id": "1"}}
    await graph.ainvoke({"messages": [("user", "Go.")]}, config)
    assert paid == []
    await graph.ainvoke(Command(resume=answer or {"decisions": [{"type": "approve"}]}), config)


async def approve_per_call(model, function):
    await approve_with_langchain(model, function, {"type": "approve"}, interrupt_mode="per_call")


@pytest.mark.guarantee("However a model calls a")
@pytest.mark.parametrize("function", [refund, once(refund)], ids=["plain", "once"])
@pytest.mark.parametrize(
    "approve", [approve_with_pydantic_ai, approve_with_the_sdk, approve_with_langchain, approve_per_call]
)
async def test_a_call_that_was_approved_through_its_framework_runs(approve, function, model):
    await in_task(lambda: approve(model, function))
    assert paid == [40]


@pytest.mark.parametrize(
    "reviews", [{"other": True}, {"refund": {"allowed_decisions": ["approve"], "when": lambda _: False}}]
)
async def test_a_middleware_that_does_not_ask_about_a_call_approves_nothing(reviews, model, caplog):
    graph = create_agent(chat(model), [refund], middleware=[HumanInTheLoopMiddleware(reviews)])
    await in_task(lambda: graph.ainvoke({"messages": [("user", "Go.")]}))
    assert paid == []
    assert "needs approval" in caplog.text


async def test_code_calls_the_function_directly_and_an_agent_outside_a_task_is_unchanged(model):
    await in_task(lambda: refund(1))
    await once(refund)(2)
    await PYDANTIC_AI.run_alone(PYDANTIC_AI.build(model.url, "Help.", [refund], ()), "Go.")
    assert paid == [1, 2, 40]


@pytest.mark.parametrize("framework", FRAMEWORKS.values(), ids=FRAMEWORKS)
async def test_an_agent_that_an_agent_function_runs_is_refused(framework, model):
    app = App("memory")

    @app.agent
    async def desk(text: str) -> str:
        return await framework.run_alone(framework.build(model.url, "Help.", [refund], ()), text)

    async with app:
        assert "needs a person's approval" in await desk.ask("Go.")
    assert paid == []


async def test_the_approval_of_one_tool_does_not_cover_another_behind_once(model):
    @tool(approval=True)
    async def consult() -> str:
        """Ask a specialist."""
        return await once(refund)(40)

    model.calls = [("consult", {})]
    app = App("memory")
    desk = add_llm_agent(app, "desk", model.url, tools=[consult])
    async with app:
        assert "nobody can be asked behind once()" in await finish(app, desk.submit("Go."), paid)
    assert paid == []


@pytest.mark.usefixtures("model")
def test_once_refuses_in_a_thread_that_hides_its_task():
    with ThreadPoolExecutor() as pool, pytest.raises(GiveUp, match="needs approval"):
        pool.submit(asyncio.run, once(refund)(40)).result()
    assert paid == []


async def test_once_replays_a_call_that_had_ended_before_its_tool_needed_approval():
    calls = []
    results = []

    def pay() -> str:
        calls.append("pay")
        return "paid"

    app = App("memory")

    @app.task(retries=1, backoff=0)
    async def complaint() -> None:
        results.append(once(tool(approval=bool(results))(pay))())
        if len(results) == 1:
            raise ConnectionError

    async with app:
        await complaint.submit()
    assert (calls, results) == (["pay"], ["paid", "paid"])


def rules_for(name):
    return f'[approvals]\nneeded_for = ["InvokeTool:{name}"]\noptional_tools = ["{name}"]'


@pytest.fixture
def app_with(tmp_path):
    """Takes the text of a `converge.toml`, and returns a new app that has it."""

    def app_with(config):
        (tmp_path / "converge.toml").write_text(config)
        app = App("memory")
        app._file = tmp_path / "shop.py"
        return app

    return app_with


async def run_way(app, build, function, model):
    """Return what the task of a way to `function` has said."""
    with Model() as outer:
        outer.calls = [("consult", {})]
        entry = build(ways.Shop(app, function, model.url, outer))
        async with app:
            return await finish(app, entry.submit("Go."), paid)


unmarked_refund = tool(refund.__wrapped__)


OWN_RUNS = [f"{name} {place}" for name in (*FRAMEWORKS, "such a node") for place in ("in_task", "in_step")]
OWN_RUNS += ["pydantic-ai in_workflow", "InnerCall in a task", "the relay", "the relay without once"]
OWN_RUNS += ["a guarded client"]


@pytest.mark.guarantee("However a model calls a")
@pytest.mark.parametrize("way", OWN_RUNS)
async def test_a_tool_that_only_the_config_names_is_refused_in_an_agent_that_a_task_runs(way, model, app_with, caplog):
    await run_way(app_with(rules_for("other")), ways.WAYS[way].build, unmarked_refund, model)
    assert 40 in paid
    paid.clear()
    said = await run_way(app_with(rules_for("refund")), ways.WAYS[way].build, unmarked_refund, model)
    assert paid == []
    assert "app.add" in said + caplog.text


@pytest.mark.parametrize("framework", FRAMEWORKS.values(), ids=FRAMEWORKS)
async def test_the_config_also_reaches_an_agent_that_an_agent_function_runs(framework, model, app_with):
    app = app_with(rules_for("refund"))

    @app.agent
    async def desk(text: str) -> str:
        return await framework.run_alone(framework.build(model.url, "Help.", [unmarked_refund], ()), text)

    async with app:
        assert "needs a person's approval" in await desk.ask("Go.")
    assert paid == []


async def test_the_config_also_reaches_a_once_tool_that_no_request_offers(model, app_with):
    def build(shop):
        return ways.in_task(shop, partial(once(shop.refund), 40))

    assert "needs a person's approval" in await run_way(app_with(rules_for("refund")), build, unmarked_refund, model)
    assert paid == []


def logged(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        return await function(*args, **kwargs)

    return wrapper


def agent_with_output(shop):
    model = PYDANTIC_AI.build(shop.url, "Help.", [], ()).model
    return Agent(model, output_type=[ToolOutput(shop.refund, name="refund"), str])


def run_with_output(shop):
    agent = PYDANTIC_AI.build(shop.url, "Help.", [], ())

    async def run():
        return (await agent.run("Go.", output_type=ToolOutput(shop.refund, name="refund"))).output

    return ways.in_task(shop, run)


OUTPUT_WAYS = {
    "added": lambda shop: shop.app.add("cashier", agent_with_output(shop)),
    "durable": lambda shop: ways.in_workflow(
        shop, partial(PYDANTIC_AI.run_alone, durable(agent_with_output(shop)), "Go.")
    ),
    "in a task": lambda shop: ways.in_task(shop, partial(PYDANTIC_AI.run_alone, agent_with_output(shop), "Go.")),
    "of the run": run_with_output,
}


@pytest.mark.guarantee("However a model calls a")
@pytest.mark.parametrize("build", OUTPUT_WAYS.values(), ids=OUTPUT_WAYS)
async def test_an_output_function_that_needs_approval_is_refused(build, model, app_with):
    for function, rules in ((logged(refund), "other"), (logged(unmarked_refund), "refund")):
        said = await run_way(app_with(rules_for(rules)), build, function, model)
        assert paid == []
        assert "Move it from output_type to tools" in said
    await run_way(app_with(rules_for("other")), build, logged(unmarked_refund), model)
    assert paid == [40]


async def test_a_rule_for_all_tools_leaves_output_functions_alone(model, app_with):
    app = app_with('[approvals]\nneeded_for = ["InvokeTool"]')
    await run_way(app, OUTPUT_WAYS["in a task"], logged(unmarked_refund), model)
    assert paid == [40]


LATE_IMPORT = '''
import sys

from converge.app import App, tool

app = App("memory")


@tool(approval=True)
def refund() -> str:
    """Pay back."""
    return "paid"


def wire() -> str:
    """Send money."""
    return "paid"


def with_pydantic_ai():
    from pydantic_ai import Agent, Tool

    schema = {{"type": "object", "properties": {{}}}}
    tools = [Tool.from_schema(function, function.__name__, "Pay.", schema) for function in (refund, wire)]
    return Agent("test", tools=tools).run_sync("Go.").output


def with_the_sdk():
    import asyncio

    from agents import Agent, RunContextWrapper, function_tool
    from agents.tool_context import ToolContext

    async def call_all(agent):
        context = ToolContext(None, tool_name="any", tool_call_id="1", tool_arguments="{{}}")
        tools = await agent.get_all_tools(RunContextWrapper(None))
        return [await tool.on_invoke_tool(context, "{{}}") for tool in tools]

    return str(asyncio.run(call_all(Agent("cashier", tools=[function_tool(wire), function_tool(refund)]))))


def with_langgraph():
    from langgraph.prebuilt import ToolNode

    tools = ToolNode([wire, refund]).tools_by_name
    return str([tools[name].invoke({{"type": "tool_call", "id": "1", "name": name, "args": {{}}}}) for name in tools])


@app.task(isolation="{isolation}")
def complaint() -> str:
    assert not sys.modules.keys() & {{"pydantic_ai", "agents", "langchain_core"}}
    return {run}()


if __name__ == "__main__":
    print(app.run(complaint.submit()))
'''


@pytest.mark.guarantee("However a model calls a")
@pytest.mark.parametrize(
    ("run", "isolation"), [("with_pydantic_ai", "process"), ("with_the_sdk", "thread"), ("with_langgraph", "thread")]
)
@pytest.mark.real_starts
def test_a_framework_that_a_task_imports_keeps_to_marks_and_to_the_config(run, isolation, tmp_path):
    (tmp_path / "converge.toml").write_text(rules_for("wire"))
    (tmp_path / "shop.py").write_text(LATE_IMPORT.format(run=run, isolation=isolation))
    said = subprocess.check_output([sys.executable, "shop.py"], cwd=tmp_path, text=True, timeout=200)
    assert "paid" not in said
    assert "refund needs a person's approval" in said
    assert "wire needs a person's approval" in said


PROGRAM = '''
from converge.app import App, tool
from converge.extensions.llm import InnerCall
from converge.runtime.errors import Refused

app = App("memory")


@tool(approval=True)
def refund(euros: int) -> str:
    """Pay back."""
    return "paid"


def build():
    from pydantic_ai import Agent

    return Agent("test", tools=[refund])


agent = {agent}


@app.task
def complaint() -> str:
    return (agent or build()).run_sync("Go.").output


@app.task
def pay_three_times() -> str:
    try:
        for _ in range(3):
            with InnerCall("refund", dict(euros=40)):
                pass
    except Refused as refused:
        return str(refused)


if __name__ == "__main__":
    print(app.run({submit}))
'''


def run_program(folder, **parts):
    (folder / "shop.py").write_text(PROGRAM.format(**parts))
    return subprocess.check_output([sys.executable, "shop.py"], cwd=folder, text=True, timeout=100)


@pytest.mark.parametrize("agent", ["build()", "None"], ids=["imported_at_the_top", "imported_in_the_task"])
def test_an_agent_in_the_process_of_a_plain_task_is_refused(agent, tmp_path):
    assert "refund needs a person's approval" in run_program(tmp_path, agent=agent, submit="complaint.submit()")


def test_inner_calls_in_the_process_of_a_plain_task_count_towards_a_total(tmp_path):
    submit = 'pay_three_times.options(may={"refund": {"euros": {"total": 100}}}).submit()'
    assert "20 is left" in run_program(tmp_path, agent="None", submit=submit)
