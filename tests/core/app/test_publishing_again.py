"""Code that has published and runs again publishes new events, and a warning names the topic."""

import asyncio
import subprocess
import sys
from itertools import count

import pytest

from converge.app import App, Retry, TaskFailed
from converge.core.agent import Agent
from converge.core.decisions import ClaimTask, InvokeTool, ReleaseTask, ReportTask
from converge.core.task import Task
from converge.core.tools import tool
from converge.extensions.storage.memory import MemoryStore
from converge.network.errors import Undeliverable
from converge.network.transport.local import LocalTransport

AGAIN = {"retries": 2, "backoff": 0}


class Shop:
    def __init__(self, caplog):
        self.store = MemoryStore()
        self.app = App(self.store)
        self.orders = self.app.topic("orders", int)
        self.runs = count(1)
        self._caplog = caplog

        @self.orders.subscribe(each="deployment")
        async def invoice(order: int) -> None:
            pass

    def fail_twice(self):
        if next(self.runs) <= 2:
            raise ConnectionError

    async def publish_and_fail(self) -> None:
        await asyncio.gather(self.orders.publish(1), self.orders.publish(2))
        self.fail_twice()

    async def run(self, function):
        async with self.app.workers():
            await function.submit()

    def events(self):
        tasks = self.app._client.app_store.tasks.list_tasks()
        return sum("invoice" in task.objective for task in tasks)

    def warned(self):
        """Return the function that each warning about the topic names."""
        lines = [line for line in self._caplog.messages if "'orders' again, so an effect may be doubled" in line]
        return [line.partition(" runs again")[0].rpartition(": ")[2] for line in lines]


@pytest.fixture
def shop(caplog):
    return Shop(caplog)


def async_task(shop):
    @shop.app.task(**AGAIN)
    async def place() -> None:
        await shop.publish_and_fail()

    return place


def plain_task(shop):
    @shop.app.task(**AGAIN, isolation="thread")
    def place() -> None:
        asyncio.run(shop.publish_and_fail())

    return place


def rounds_of_retry(shop):
    @shop.app.task
    async def place() -> None:
        try:
            await shop.publish_and_fail()
        except ConnectionError:
            raise Retry(after=0) from None

    return place


def step_of(kind):
    def define(shop):
        @shop.app.step(**AGAIN)
        async def place() -> None:
            await shop.publish_and_fail()

        @getattr(shop.app, kind)
        async def caller() -> None:
            await place()

        return caller

    return define


def callee(kind):
    def define(shop):
        async def place() -> None:
            await shop.orders.publish(1)
            await shop.orders.publish(2)

        async def flow() -> None:
            await step()

        step = shop.app.step(place)
        called = shop.app.task(place) if kind == "subtask" else shop.app.workflow(flow)

        @shop.app.task(**AGAIN)
        async def caller() -> None:
            await called.submit()
            shop.fail_twice()

        return caller

    return define


RERUNS = {
    "async task": async_task,
    "plain task": plain_task,
    "raise Retry": rounds_of_retry,
    "recorded step": step_of("workflow"),
    "unrecorded step": step_of("task"),
    "subtask": callee("subtask"),
    "step of a workflow that runs anew": callee("workflow"),
}


@pytest.mark.parametrize("define", RERUNS.values(), ids=RERUNS)
async def test_a_rerun_publishes_new_events_and_is_warned_of_once(shop, define):
    await shop.run(define(shop))
    assert (shop.events(), shop.warned()) == (6, ["place"])


async def test_a_retry_by_hand_is_warned_of(shop):
    @shop.app.task
    async def place() -> None:
        await shop.orders.publish(1)
        if next(shop.runs) == 1:
            raise ConnectionError

    async with shop.app.workers():
        handle = place.submit()
        with pytest.raises(TaskFailed):
            await handle
        await place.handle(shop.app._client.app_store.tasks.requeue(handle.id))
    assert (shop.events(), shop.warned()) == (2, ["place"])


async def test_the_tool_of_an_agent_with_decide_is_warned_of(shop):
    @tool
    async def place() -> None:
        """Place an order."""
        await shop.publish_and_fail()

    class Clerk(Agent):
        tools = (place,)

        async def decide(self, messages, tasks):
            decisions = []
            for task in tasks:
                end = ReportTask(task.id, "placed") if task.attempt else ReleaseTask(task.id)
                decisions += [ClaimTask(task.id), InvokeTool("place", task_id=task.id), end]
            return decisions

    shop.app.add("clerk", Clerk)
    async with shop.app.workers():
        tasks = shop.app._client.app_store.tasks
        await tasks.wait_async(tasks.submit(Task(required_capabilities=["clerk"])))
    assert (shop.events(), shop.warned()) == (4, ["place"])


async def test_a_subscriber_on_each_machine_is_warned_of(shop):
    requests = shop.app.topic("requests", int)
    done = asyncio.Event()

    @requests.subscribe(each="machine")
    async def place(request: int) -> None:
        await shop.orders.publish(request)
        if request == 2 and next(shop.runs) == 1:
            raise ConnectionError
        if request == 2:
            done.set()

    async with shop.app.workers():
        await requests.publish(1)
        await requests.publish(2)
        await done.wait()
    assert (shop.events(), shop.warned()) == (3, ["place"])


async def test_a_workflow_publishes_once_in_its_replays_and_when_it_runs_anew(shop):
    @shop.app.workflow(**AGAIN)
    async def place() -> None:
        await shop.orders.publish(1)
        if next(shop.runs) == 1:
            raise ConnectionError

    @shop.app.task(**AGAIN)
    async def caller() -> None:
        await place.submit()
        if next(shop.runs) == 3:
            raise ConnectionError

    await shop.run(caller)
    assert next(shop.runs) == 6
    assert (shop.events(), shop.warned()) == (1, [])


async def test_a_rerun_is_not_warned_of_if_no_earlier_run_has_published_there(shop, monkeypatch):
    def refuse(*_):
        raise Undeliverable("too large")

    @shop.app.task(**AGAIN)
    async def place() -> None:
        with monkeypatch.context() as patch:
            if next(shop.runs) == 1:
                await shop.app.topic("other", int).publish(1)
                patch.setattr(LocalTransport, "check_sendable", refuse)
            await asyncio.gather(shop.orders.publish(1), shop.orders.publish(2))

    await shop.run(place)
    assert next(shop.runs) == 3
    assert (shop.events(), shop.warned()) == (2, [])


async def test_further_events_cost_the_store_nothing_for_the_warning(shop, monkeypatch):
    read = []
    get = MemoryStore.get
    monkeypatch.setattr(MemoryStore, "get", lambda store, key: read.append(key) or get(store, key))

    @shop.app.task
    async def place() -> None:
        for order in range(20):
            await shop.orders.publish(order)

    await shop.run(place)
    assert sum("+published-" in key for key in read) == 1


IN_PROCESS = """
import asyncio
from converge.app import App, current_call

app = App("sqlite:shop.db", transport="store")
orders = app.topic("orders", int)

@app.task(retries=1, backoff=0)
def place() -> None:
    asyncio.run(orders.publish(1))
    if current_call().epoch == 1:
        raise ConnectionError

if __name__ == "__main__":
    app.run(place.submit())
"""


@pytest.mark.slow
def test_a_task_in_a_process_is_warned_of(tmp_path):
    (tmp_path / "shop.py").write_text(IN_PROCESS)
    done = subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stderr.count("place runs again and publishes to the topic 'orders' again") == 1


async def test_a_workflow_that_runs_anew_and_publishes_another_event_is_warned_of(shop, caplog):
    @shop.app.step
    async def new_number() -> int:
        return next(shop.runs)

    @shop.app.workflow
    async def place() -> None:
        await shop.orders.publish(await new_number())

    @shop.app.task(**AGAIN)
    async def caller() -> None:
        await place.submit()
        if shop.events() == 1:
            raise ConnectionError

    await shop.run(caller)
    (warning,) = [line for line in caplog.messages if "may be doubled" in line]
    assert (shop.events(), "publish to orders" in warning) == (2, True)
