"""However a program is run, a workflow among the tools of an added agent is a subtask, or is refused."""

import asyncio
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from agents import RunContextWrapper
from pydantic_ai import Agent, ModelResponse, ModelRetry, RunContext, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from converge.app import App, TaskFailed, current_call
from converge.pydantic_ai import durable
from tests.agent_contract import workflow_tool_program
from tests.agent_contract.workflow_tool_program import add_pay, agent_with
from tests.mcp.conftest import eventually
from tests.releases.agent_kinds import add_graph, add_openai_agent, add_pydantic_ai

pytestmark = pytest.mark.fork_frameworks

PATIENCE_SEC = 120
ANSWER = "paid-6 | paid-4"
CONVERGE = [sys.executable, "-m", "converge.cli"]
ASK = f"from shop import clerk\nprint(clerk.submit('6 4').result({PATIENCE_SEC}))"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CONVERGE_STORE", raising=False)
    return tmp_path


@pytest.fixture
def payments():
    return []


@pytest.fixture
def new_app(folder):
    """Return a function that makes an app: on a named file, in memory, or with no store of its own."""
    apps = []

    def new_app(store):
        apps.append(App(f"sqlite:{folder / store}" if store and store.endswith(".db") else store))
        return apps[-1]

    yield new_app
    for app in apps:
        app.tasks.store.close()


async def finish(app, entry, prompt="6 4"):
    """Return the id and the result of a task."""
    async with asyncio.timeout(PATIENCE_SEC), app.workers():
        handle = entry.submit(prompt)
        return handle.id, await handle


def assert_paid_by_subtasks(payments, task_id):
    assert [euros for euros, _ in payments] == [6, 4]
    assert len({task_id, *(paid_in for _, paid_in in payments)}) == 3


# -- in this process


@pytest.mark.parametrize("store", [None, "shop.db"])
def test_under_app_run_the_calls_are_subtasks(new_app, store, payments):
    app = new_app(store)
    clerk = app.add("clerk", agent_with(add_pay(app, payments)))

    async def main():
        handle = clerk.submit("6 4")
        return handle.id, await handle

    task_id, answer = app.run(main())
    assert answer == ANSWER
    assert_paid_by_subtasks(payments, task_id)


async def test_so_are_those_of_a_durable_agent_in_a_workflow(payments):
    app = App("memory")
    agent = durable(agent_with(add_pay(app, payments)))

    @app.workflow
    async def settle(prompt: str) -> str:
        return (await agent.run(prompt)).output

    task_id, answer = await finish(app, settle)
    assert answer == ANSWER
    assert_paid_by_subtasks(payments, task_id)


async def test_a_workflow_with_another_store_is_refused(new_app, payments):
    app = new_app("shop.db")
    clerk = app.add("clerk", agent_with(add_pay(new_app("bank.db"), payments)))
    with pytest.raises(TaskFailed, match="its app has another store; use one App for both"):
        await finish(app, clerk)
    assert payments == []


async def test_without_a_worker_the_subtask_waits(new_app, payments):
    shop = new_app("shop.db")
    bank = new_app("shop.db")
    clerk = shop.add("clerk", agent_with(add_pay(bank, payments)))
    async with shop.workers():
        handle = clerk.submit("6 4")
        await eventually(lambda: len(shop.tasks.list_tasks()) == 2)
        assert payments == []
        async with bank.workers():
            assert await handle == ANSWER
    assert_paid_by_subtasks(payments, handle.id)


@pytest.mark.parametrize(
    ("add", "context_type"),
    [(add_pydantic_ai, RunContext), (add_openai_agent, RunContextWrapper)],
)
def test_add_refuses_a_workflow_that_takes_the_context_of_its_framework(add, context_type):
    app = App("memory")

    @app.workflow
    async def pay(context: context_type, euros: int) -> None:
        """Pay."""

    with pytest.raises(TypeError, match=r"clerk: the workflow pay cannot be a tool.*'context'.*remove that"):
        add(app, "clerk", str, [], [pay])


@pytest.mark.parametrize("add", [add_pydantic_ai, add_openai_agent, add_graph])
def test_add_refuses_a_workflow_with_the_compensation_of_another_app(add):
    bank = App("memory")

    @bank.step
    async def take_back(euros: int) -> None:
        pass

    @bank.workflow(compensate=take_back)
    async def pay(euros: int) -> None:
        """Pay."""

    add(bank, "cashier", str, [], [pay])
    with pytest.raises(TypeError, match="take_back is no step of the agent's app; use one App for both"):
        add(App("memory"), "clerk", str, [], [pay])


async def test_a_failed_call_of_a_tool_is_not_repeated_as_a_subtask_after_a_deploy(new_app, payments):
    async def pay(euros: int) -> str:
        payments.append((euros, current_call().task_id))
        raise ModelRetry("the answer of the bank was lost")

    def repeating(tool, *, is_down):
        def reply(messages, _info):
            if is_down and len(messages) > 1:
                raise ValueError("the model is down")
            return ModelResponse([ToolCallPart("pay", {"euros": 6})])

        return Agent(FunctionModel(reply), tools=[tool])

    old = new_app("shop.db")
    with pytest.raises(TaskFailed) as failed:
        await finish(old, old.add("clerk", repeating(pay, is_down=True)))
    new = new_app("shop.db")
    clerk = new.add("clerk", repeating(add_pay(new, payments), is_down=False))
    async with new.workers():
        with pytest.raises(TaskFailed, match="has begun it inside its tool call"):
            await clerk.handle(new.tasks.requeue(failed.value.task_id))
    assert len(payments) == 1


@pytest.mark.parametrize("place", ["task", "step", "workflow", "tool"])
async def test_an_agent_that_a_function_runs_itself_calls_the_workflow_directly(place, payments):
    app = App("memory")
    agent = agent_with(add_pay(app, payments))

    async def run_agent(prompt: str) -> str:
        return (await agent.run(prompt)).output

    async def run_step(prompt: str) -> str:
        return await step(prompt)

    async def pay(euros: int) -> str:
        return await run_agent("6 4")

    if place == "step":
        step = app.step(run_agent)
        entry = app.workflow(run_step)
    elif place == "tool":
        entry = app.add("clerk", agent_with(pay))
    else:
        entry = getattr(app, place)(run_agent)
    task_id, answer = await finish(app, entry, "1" if place == "tool" else "6 4")
    assert (answer, payments) == (ANSWER, [(6, task_id), (4, task_id)])


async def test_so_does_an_agent_outside_any_task():
    app = App("memory")

    @app.workflow
    async def pay(euros: int) -> str:
        return f"paid-{euros}"

    assert (await agent_with(pay).run("6 4")).output == ANSWER
    assert app.tasks.list_tasks() == []


# -- in processes


@pytest.fixture
def program(folder, monkeypatch):
    """Make the program `shop` of this folder, with a store that processes share."""
    shutil.copy(workflow_tool_program.__file__, folder / "shop.py")
    monkeypatch.setenv("CONVERGE_STORE", f"sqlite:{folder / 'shop.db'}")
    return folder / "shop.py"


def output_of(*command, code=0):
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE_SEC, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


def ask_under_converge_run(*arguments):
    """Have a worker with these arguments do one task."""
    log = Path("worker.log")
    with log.open("w") as file, subprocess.Popen([*CONVERGE, "run", *arguments], stdout=file, stderr=file) as worker:
        try:
            assert output_of(sys.executable, "-c", ASK).strip() == ANSWER
        finally:
            worker.terminate()


def test_under_converge_run_the_calls_are_subtasks_which_a_backtest_follows(program):
    ask_under_converge_run("shop.py")

    # The model is asked again, and gives its calls other ids.
    program.write_text(program.read_text().replace("tools=[pay]", "tools=[pay], instructions='Be brief.'"))
    said = output_of(*CONVERGE, "backtest", "shop.py", "--name", "clerk")
    assert "1 the same" in said
    assert "3 requests" in said


async def test_converge_check_replays_a_parked_agent_and_its_subtask(program, new_app, payments):
    app = new_app("shop.db")
    clerk = app.add("clerk", agent_with(add_pay(app, payments)))

    def is_parked(task_id):
        return app.tasks.history(task_id)[-1].event == "waiting"

    async with app.workers():
        task_id = clerk.submit("6 400").id
        await eventually(lambda: len(payments) == 2)
        _, subtask_id = payments[1]
        await eventually(lambda: is_parked(task_id) and is_parked(subtask_id))
    check = [*CONVERGE, "check", "shop.py", "--processes", "1"]
    await asyncio.to_thread(output_of, *check)

    program.write_text(program.read_text().replace("await transfer(euros)", "await transfer(euros + 1)"))
    said = await asyncio.to_thread(output_of, *check, code=1)
    assert subtask_id[:8] in said
