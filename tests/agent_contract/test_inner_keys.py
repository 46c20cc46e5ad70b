"""Each call of an agent that a task runs itself has its own `once_key`."""

import json
import logging
import subprocess
import sys

import httpx
import pytest

from converge.app import App, current_call
from converge.extensions.llm import InnerCall, once
from converge.runtime.errors import Refused
from tests.agent_contract.test_grants import Model, refunds
from tests.agent_contract.test_ways_to_a_tool import FRAMEWORKS

any_framework = pytest.mark.parametrize("framework", FRAMEWORKS.values(), ids=FRAMEWORKS)
keys = []


async def refund(euros: int) -> str:
    """Pay back."""
    keys.append(current_call().once_key)
    return "paid"


@pytest.fixture
def model():
    keys.clear()
    with Model() as model:
        yield model


async def in_task(run, *, attempts=1):
    """Await `run()` in each attempt of a task, and return the id of that task."""
    app = App("memory")
    ended = []

    @app.task(retries=attempts - 1, backoff=0)
    async def complaint() -> None:
        await run()
        ended.append(True)
        if len(ended) < attempts:
            raise ConnectionError

    async with app:
        handle = complaint.submit()
        await handle
    return handle.id


@any_framework
@pytest.mark.parametrize("function", [refund, once(refund)], ids=["unmarked", "once"])
async def test_no_two_calls_share_a_key_and_none_has_that_of_the_task(framework, function, model):
    model.calls = refunds(10, 20, 30)
    task_id = await in_task(lambda: framework.run_alone(framework.build(model.url, "Help.", [function], ()), "Go."))
    assert len({*keys} - {task_id}) == len(keys) == 3


@any_framework
async def test_equal_calls_keep_their_keys_in_any_order_when_the_task_starts_over(framework, model):
    scripts = [refunds(10, 20, 10), refunds(20, 10, 10, 30)]

    async def run():
        model.calls = scripts.pop(0)
        await framework.run_alone(framework.build(model.url, "Help.", [refund], ()), "Go.")

    await in_task(run, attempts=2)
    first_ten, twenty, second_ten, *again, _thirty = keys
    assert again == [twenty, first_ten, second_ten]
    assert len(set(keys)) == 4


@any_framework
async def test_a_tool_that_reads_no_key_runs_in_other_words_before_the_payment_is_repeated(framework, model):
    cities = ["Oslo", "Rome"]

    async def weather(city: str) -> str:
        """Look up the weather."""
        # Converge's own hooks ask for the current call in both of these.
        async with httpx.AsyncClient() as client:
            await client.post(model.url, json={})
        logging.getLogger("shop").warning("looking up %s", city)
        return "rain"

    async def run():
        model.calls = [("weather", {"city": cities.pop(0)}), *refunds(10)]
        await framework.run_alone(framework.build(model.url, "Help.", [weather, refund], ()), "Go.")

    await in_task(run, attempts=2)
    first, repeat = keys
    assert first == repeat


async def test_a_refused_call_and_a_failed_call_leave_their_key_to_the_next_equal_call(model):
    async def run():
        with pytest.raises(Refused), InnerCall("refund", {"euros": 10}, needs_approval=True):
            pass
        with pytest.raises(ConnectionError):
            async with InnerCall("refund", {"euros": 10}):
                raise ConnectionError(await refund(10))
        for _ in range(2):
            async with InnerCall("refund", {"euros": 10}):
                await refund(10)

    await in_task(run)
    failed, repeat, another = keys
    assert failed == repeat != another


async def test_the_calls_of_an_agent_function_have_their_own_keys(model):
    app = App("memory")

    @app.agent
    async def desk() -> None:
        for euros in (10, 20):
            async with InnerCall("refund", {"euros": euros}):
                await refund(euros)

    async with app:
        for _ in range(2):
            await desk.options(user="ann").ask()
    assert len(set(keys)) == len(keys) == 4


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
async def in_worker() -> str:
    return (await cashier.run("Go.")).output

@app.task
def in_process() -> str:
    return cashier.run_sync("Go.").output

async def main():
    print(await in_worker.submit())
    print(await in_process.submit())

if __name__ == "__main__":
    app.run(main())
'''


def test_the_calls_have_their_own_keys_in_a_program_without_budgets_grants_or_approvals(tmp_path):
    (tmp_path / "shop.py").write_text(PROGRAM)
    done = subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert len({key for line in done.stdout.splitlines() for key in json.loads(line).values()}) == 4
