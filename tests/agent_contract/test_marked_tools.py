"""When a `@tool(approval=True)` still runs without Converge asking, and the odd places in which it must not."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from agents import Runner
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from pydantic_ai import DeferredToolRequests

from converge.app import App, GiveUp, tool
from converge.extensions.llm import once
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


@pytest.mark.guarantee("Each way from a model")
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
