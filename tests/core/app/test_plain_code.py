"""Plain code can publish, and `on_process_start` precedes each kind of function of an app."""

import asyncio
import inspect
import subprocess
import sys

import pytest

from converge.app import App, Need, NotOpen, TaskFailed
from converge.core.task import Task

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


def shop(store):
    app = App(store)
    orders = app.topic("orders", int)
    invoices = asyncio.Queue()

    @orders.subscribe(each="deployment")
    async def invoice(number: int) -> None:
        invoices.put_nowait(number)

    return app, orders, invoices


async def test_a_plain_task_publishes_with_asyncio_run_and_fails_without():
    app, orders, invoices = shop("memory")
    tries = []

    @app.task(retries=3)
    def place(number: int) -> None:
        tries.append(number)
        publishing = orders.publish(number)
        if number == 2:
            asyncio.run(publishing)

    @app.step
    def announce() -> None:
        orders.publish(3)

    @app.workflow
    async def order() -> None:
        await announce()

    async with app, asyncio.timeout(60):
        for forgetful in (place.submit(1), order.submit()):
            with pytest.raises(TaskFailed, match=r"not awaited.*asyncio\.run\(orders\.publish"):
                await forgetful
        await place.submit(2)
        assert await invoices.get() == 2
    assert tries == [1, 2]
    assert inspect.iscoroutinefunction(orders.publish)


def test_a_view_publishes_to_a_shared_store_without_opening_the_app(tmp_path):
    app, orders, invoices = shop(f"sqlite:{tmp_path}/shop.db")
    asyncio.run(orders.publish(1))
    assert invoices.empty()
    assert app.run(asyncio.wait_for(invoices.get(), 60)) == 1


def test_a_view_cannot_publish_to_a_store_in_memory_without_workers():
    _, orders, _ = shop("memory")
    with pytest.raises(NotOpen):
        asyncio.run(orders.publish(1))


@pytest.mark.parametrize("kind", ["agent", "subscriber", "on_need"])
async def test_the_start_hook_precedes_each_kind_of_function(kind):
    app = App("memory")
    app._tables["alerts"] = {"interval_sec": 0.1, "settle_sec": 0}
    calls = asyncio.Queue()

    @app.on_process_start
    def set_up():
        calls.put_nowait("set up")

    async def called(event: int) -> None:
        calls.put_nowait(kind)

    async def told(need: Need) -> None:
        calls.put_nowait(kind)

    news = app.topic("news", int)
    if kind == "agent":
        call = app.agent(called).ask
    elif kind == "subscriber":
        news.subscribe(called, each="machine")
        call = news.publish
    else:
        app.on_need(told)

        async def call(_number):  # no worker has this capability, so the task is stuck
            app.tasks.submit(Task(objective="export", required_capabilities=["export"]))

    async with app, asyncio.timeout(60):
        await call(1)
        assert [await calls.get(), await calls.get()] == ["set up", kind]


TOOLS = '''
import os
from converge.app import App, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

app = App("memory")
ready = set()

@app.on_process_start
def set_up():
    ready.add(os.getpid())

@tool(isolation="process")
def is_ready() -> bool:
    """Say whether this process is set up."""
    return os.getpid() in ready

def reply(messages):
    if messages[-1].role == "tool":
        return "It is " + messages[-1].content
    return Reply("", (ToolCall("1", "is_ready", {}),))

desk = app.add("desk", LLMAgent, ScriptedProvider(reply), tools=[is_ready])

if __name__ == "__main__":
    print(app.run(desk.ask("Ready?")))
'''


@pytest.mark.slow
def test_the_start_hook_precedes_a_tool_in_its_own_process(tmp_path):
    (tmp_path / "shop.py").write_text(TOOLS)
    done = subprocess.run([sys.executable, "shop.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "true" in done.stdout, done.stderr
