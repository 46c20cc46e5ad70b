"""The calls of an agent that a task runs itself share the task's `once_key`, so a second one gets a warning."""

import logging
import subprocess
import sys

import httpx
import pytest

from converge.app import App, current_call, tool
from converge.extensions.llm import InnerCall, once
from converge.runtime.errors import Refused
from tests.agent_contract.test_grants import Model, refunds
from tests.agent_contract.test_ways_to_a_tool import FRAMEWORKS, add_llm_agent

any_framework = pytest.mark.parametrize("framework", FRAMEWORKS.values(), ids=FRAMEWORKS)
keys = []


async def refund(euros: int) -> str:
    """Pay back."""
    keys.append(current_call().once_key)
    return "paid"


@tool(read_only=True)
async def look_up() -> str:
    """Find the order."""
    return "found"


@pytest.fixture
def model():
    keys.clear()
    with Model() as model:
        yield model


def warnings(caplog):
    return [line for line in caplog.messages if "may be doubled" in line]


async def in_task(run):
    app = App("memory")

    @app.task
    async def complaint() -> None:
        await run()

    async with app:
        handle = complaint.submit()
        await handle
    return handle.id


@any_framework
async def test_the_second_call_keeps_the_key_of_the_task_and_names_its_tool(framework, model, caplog):
    model.calls = refunds(10, 20, 30)
    task_id = await in_task(lambda: framework.run_alone(framework.build(model.url, "Help.", [refund], ()), "Go."))
    (warning,) = warnings(caplog)
    assert warning.startswith(f"task {task_id}: complaint runs an agent itself, so its call of refund has the once_key")
    assert keys == [task_id] * 3


@any_framework
@pytest.mark.parametrize(("function", "amounts"), [(refund, [10]), (once(refund), [10, 20])], ids=["one", "once"])
async def test_lookups_and_calls_with_own_keys_get_no_warning(framework, function, amounts, model, caplog):
    model.calls = [("look_up", {}), *refunds(*amounts), ("look_up", {})]
    agent = framework.build(model.url, "Help.", [function, look_up], ())
    await in_task(lambda: framework.run_alone(agent, "Go."))
    assert (len(set(keys)), warnings(caplog)) == (len(amounts), [])


@any_framework
@pytest.mark.parametrize("has_read_key", [False, True])
async def test_only_a_tool_that_the_key_can_reach_is_warned_of(framework, has_read_key, model, caplog):
    async def weather(city: str) -> str:
        """Look up the weather."""
        async with httpx.AsyncClient() as client:  # Converge's own hooks ask for the call
            await client.post(model.url, json={})
        logging.getLogger("shop").warning("looking up %s", city)
        return "rain"

    async def run():
        if has_read_key:  # it may go into deps or a closure
            keys.append(current_call().once_key)
        await framework.run_alone(framework.build(model.url, "Help.", [weather], ()), "Go.")

    model.calls = [("weather", {"city": "Oslo"}), ("weather", {"city": "Rome"})]
    await in_task(run)
    assert len(warnings(caplog)) == has_read_key


async def test_a_lookup_beside_one_payment_is_no_second_call(caplog):
    async def run():
        async with InnerCall("refund", {"euros": 10}):
            await refund(10)
        async with InnerCall("weather", {}):
            pass

    await in_task(run)
    assert warnings(caplog) == []


@any_framework
async def test_an_agent_inside_a_tool_gets_no_warning(framework, model, caplog):
    @tool
    async def consult() -> str:
        """Ask the cashier."""
        return await framework.run_alone(framework.build(model.url, "Help.", [refund], ()), "Go.")

    model.calls = refunds(10, 20)
    app = App("memory")
    with Model() as outer:
        outer.calls = [("consult", {})]
        desk = add_llm_agent(app, "desk", outer.url, tools=[consult])
        async with app:
            await desk.ask("Go.")
    assert (len(set(keys)), warnings(caplog)) == (2, [])


async def test_a_refused_call_and_the_repeat_of_a_failed_call_are_no_second_calls(caplog):
    async def run():
        with pytest.raises(Refused), InnerCall("wipe", {}, needs_approval=True):
            pass
        with pytest.raises(ConnectionError):
            async with InnerCall("refund", {"euros": 10}):
                raise ConnectionError(current_call().once_key)
        async with InnerCall("refund", {"euros": 10}):
            await refund(10)
        assert warnings(caplog) == []
        async with InnerCall("refund", {"euros": 10}):
            await refund(10)

    await in_task(run)
    assert len(warnings(caplog)) == 1


async def test_an_agent_function_that_has_a_key_is_warned_of_within_the_limit_of_the_log(caplog):
    app = App("memory")

    @app.agent
    async def desk() -> None:
        for euros in (10, 20):
            async with InnerCall("refund", {"euros": euros}):
                await refund(euros)

    async with app:
        for _ in range(17):
            await desk.options(user="ann").ask()
    assert [line.partition(",")[0] for line in warnings(caplog)] == ["desk runs an agent itself"] * 15


PROGRAM = '''
from converge.app import App, current_call
from pydantic_ai import Agent

app = App("memory")
cashier = Agent("test")  # its model calls each tool

@cashier.tool_plain
def refund() -> str:
    """Pay back."""
    return current_call().once_key

@cashier.tool_plain
def ship() -> str:
    """Send a new one."""
    return current_call().once_key

@app.task
async def in_worker() -> None:
    await cashier.run("Go.")

@app.task
def in_process() -> None:
    cashier.run_sync("Go.")

async def main():
    await in_worker.submit()
    await in_process.submit()

if __name__ == "__main__":
    app.run(main())
'''


def test_a_program_without_budgets_grants_or_approvals_is_warned_too(tmp_path):
    (tmp_path / "shop.py").write_text(PROGRAM)
    done = subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "in_worker runs an agent itself" in done.stderr
    assert "in_process runs an agent itself" in done.stderr
