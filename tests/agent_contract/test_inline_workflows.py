"""A program of 0.8 that gives a workflow to a Pydantic AI agent still finishes, however it is run.

0.8 ran the workflow inline, inside its tool call. It still runs there wherever no subtask could do its work.
"""

import asyncio
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from pydantic_ai import RunContext

from converge.app import App, current_call
from converge.pydantic_ai import durable
from tests.agent_contract import inline_program
from tests.agent_contract.inline_program import add_pay, agent_with
from tests.mcp.conftest import eventually

PATIENCE_SEC = 120
ANSWER = "paid-6 | paid-4"
INLINE = "runs inside its tool call"
CONVERGE = [sys.executable, "-m", "converge.cli"]
ASK = f"from shop import clerk\nprint(clerk.submit('6 4').result({PATIENCE_SEC}))"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CONVERGE_STORE", raising=False)
    return tmp_path


@pytest.fixture
def short_wait_for_workers(monkeypatch):
    """For a test in which no worker can come."""
    monkeypatch.setattr("converge.adapters._workflow_call._WORKER_START_SEC", 0)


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


@pytest.mark.parametrize(
    ("store", "other_store"),
    [(None, None), ("shop.db", None), (None, "bank.db"), ("shop.db", "bank.db"), ("shop.db", "shop.db")],
)
@pytest.mark.usefixtures("short_wait_for_workers")
async def test_a_workflow_of_another_app_runs_inline(new_app, store, other_store, payments, caplog):
    app = new_app(store)
    clerk = app.add("clerk", agent_with(add_pay(new_app(other_store), payments)))
    task_id, answer = await finish(app, clerk)
    assert (answer, payments) == (ANSWER, [(6, task_id), (4, task_id)])
    assert INLINE in caplog.text


@pytest.mark.usefixtures("short_wait_for_workers")
async def test_an_inline_call_counts_towards_the_totals_of_a_grant(payments):
    app = App("memory")
    clerk = app.add("clerk", agent_with(add_pay(App("memory"), payments)))
    limited = clerk.options(user="ann", may={"pay": {"euros": {"total": 10}}})
    task_id, answer = await finish(app, limited, "6 5 4 1")
    assert payments == [(6, task_id), (4, task_id)]
    assert "4 is left" in answer


@pytest.mark.parametrize("place", ["task", "step", "workflow", "tool"])
async def test_an_agent_that_a_function_runs_itself_runs_the_workflow_inline(place, payments):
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


async def test_a_workflow_that_takes_the_run_context_runs_inline(payments, caplog):
    app = App("memory")

    @app.workflow
    async def pay(context: RunContext, euros: int) -> str:
        payments.append((context.tool_name, current_call().task_id))
        return f"paid-{euros}"

    task_id, answer = await finish(app, app.add("clerk", agent_with(pay)))
    assert (answer, payments) == (ANSWER, [("pay", task_id)] * 2)
    assert "no task can take the parameter 'context'" in caplog.text


# -- in processes


@pytest.fixture
def program(folder, monkeypatch):
    """Make the program `shop` of this folder, with a store that processes share."""
    shutil.copy(inline_program.__file__, folder / "shop.py")
    monkeypatch.setenv("CONVERGE_STORE", f"sqlite:{folder / 'shop.db'}")
    return folder / "shop.py"


def output_of(*command, code=0):
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE_SEC, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


def ask_under_converge_run(*arguments):
    """Have a worker with these arguments do one task, and return its log."""
    log = Path("worker.log")
    with log.open("w") as file, subprocess.Popen([*CONVERGE, "run", *arguments], stdout=file, stderr=file) as worker:
        try:
            assert output_of(sys.executable, "-c", ASK).strip() == ANSWER
        finally:
            worker.terminate()
    return log.read_text()


def test_under_converge_run_the_calls_are_subtasks_which_a_backtest_follows(program):
    assert INLINE not in ask_under_converge_run("shop.py")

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


def test_a_run_of_only_the_agent_runs_the_workflow_inline(program):
    assert INLINE in ask_under_converge_run("shop.py", "--only", "clerk")


def test_so_does_a_config_that_lists_only_the_agent(program):
    Path("converge.toml").write_text('[[agents]]\nfunction = "shop:clerk"')
    assert INLINE in ask_under_converge_run("converge.toml")
