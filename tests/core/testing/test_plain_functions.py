"""A plain function that works in a worker works under `converge_sandbox`."""

import asyncio
import subprocess
import sys
import threading
import time
from asyncio import run

import pytest

from converge.app import App, TaskFailed, emit, receive
from converge.extensions.llm import LLMAgent, ScriptedProvider

app = App()
news = app.topic("news", str)
heard = []


@news.subscribe(each="machine")
async def listen(event: str) -> None:
    heard.append(event)


@app.task
def double(number: int) -> int:
    time.sleep(10)
    emit(number)
    return 2 * number


@app.task
def add_doubles(numbers: list[int]) -> int:
    return sum(handle.result() for handle in [double.submit(number) for number in numbers])


@app.workflow
async def wait_for_word() -> str:
    return await receive("word", str)


@app.task
def wait_a_minute() -> str:
    try:
        return wait_for_word.submit().result(timeout=60)
    except TimeoutError:
        return "no word"


@app.task
def follow() -> list[int]:
    return [item for _, item in double.submit(4).stream()]


@app.task(concurrency=4)
def nap(times: int) -> bool:
    async def naps():
        for _ in range(times):
            await asyncio.gather(asyncio.sleep(300), asyncio.to_thread(time.sleep, 60))
        return await asyncio.to_thread(asyncio._get_running_loop) is None

    return run(naps())


@app.task
def use_the_app_from_a_loop() -> int:
    async def main():
        await emit("begun")
        await news.publish("hello")
        return await double.submit(21)

    return asyncio.run(main())


@app.task
def keep_a_loop() -> str:
    loop = asyncio.new_event_loop()
    try:
        return loop.run_until_complete(asyncio.sleep(0.001, "woke"))
    finally:
        loop.close()


@app.task
def fail_in_a_loop() -> None:
    asyncio.run(asyncio.wait_for(asyncio.Event().wait(), 30))


async def test_the_sleeps_of_asyncio_run_are_virtual_and_delay_no_other_task(converge_sandbox):
    began = time.time()
    async with app:
        assert await asyncio.gather(*(nap.submit(3) for _ in range(4))) == [True] * 4
    assert time.time() - began == pytest.approx(3 * 300, abs=5)


async def test_the_coroutine_of_a_plain_function_emits_publishes_and_awaits_a_task(converge_sandbox):
    heard.clear()
    async with app:
        handle = use_the_app_from_a_loop.submit()
        assert await handle == 42
        assert [item async for _, item in handle.stream()] == ["begun"]
    assert heard == ["hello"]


def test_the_error_of_asyncio_run_fails_the_task(converge_sandbox):
    with pytest.raises(TaskFailed) as failure:
        app.run(fail_in_a_loop.submit())
    assert failure.value.raised(TimeoutError)


def test_a_plain_function_can_run_a_loop_of_its_own(converge_sandbox):
    assert app.run(keep_a_loop.submit()) == "woke"


async def test_many_plain_functions_wait_for_their_subtasks(converge_sandbox):
    async with app:
        sums = await asyncio.gather(*(add_doubles.submit([number, 1]) for number in range(10)))
    assert sums == [2 * number + 2 for number in range(10)]


def test_the_timeout_of_a_plain_wait_is_virtual(converge_sandbox):
    began = time.time()
    assert app.run(wait_a_minute.submit()) == "no word"
    assert time.time() - began == pytest.approx(60, abs=2)


def test_a_plain_function_reads_a_stream(converge_sandbox):
    assert app.run(follow.submit()) == [4]


async def test_a_test_can_end_while_a_plain_function_waits(converge_sandbox):
    async with app:
        handle = await wait_a_minute.submit().stored()
        await asyncio.sleep(10)
        assert app.tasks.get_task(handle.id).assigned_to is not None


def test_a_plain_function_that_waits_survives_each_crash(converge_sandbox):
    def scenario():
        assert app.run(add_doubles.submit([3])) == 6

    assert "add_doubles crashed before its result was stored" in converge_sandbox.crash_at_every_step(scenario)


def test_the_plain_functions_of_a_model_agent_run_in_the_thread_and_time_of_the_test(converge_sandbox):
    own, threads = App(), []

    def check(_text):
        time.sleep(100)
        threads.append(threading.current_thread())

    desk = own.add("desk", LLMAgent, ScriptedProvider(["Yes."]), check_question=check)
    began = time.time()
    assert own.run(desk.submit("Open?")) == "Yes."
    assert threads == [threading.current_thread()]
    assert time.time() - began == pytest.approx(100, abs=2)


DJANGO_TESTS = """
import os

import django
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import close_old_connections
from django.test import TestCase
from django.test.utils import setup_databases

from converge.app import App, TaskFailed, Worker, tool
from converge.extensions.llm import Reply, ToolCall

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db", "TEST": {"NAME": os.environ["TEST_DATABASE"]}}
settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["django.contrib.contenttypes"])
django.setup()
setup_databases(verbosity=0, interactive=False)

from django.contrib.contenttypes.models import ContentType

orders = ContentType.objects.filter(app_label="order")
app, counts = App(), []


@app.on_process_start
def warm_up():
    counts.append(orders.count())


@app.around_task
def reconnect():  # as in docs/reference/web.md
    close_old_connections()
    yield
    close_old_connections()


@app.around_task
async def reconnect_async():
    await sync_to_async(close_old_connections)()
    yield


@app.task
def place(item: str) -> int:
    orders.create(app_label="order", model=item)
    return orders.count()


@app.task
def count_both_ways() -> int:
    return async_to_sync(orders.acount)()


@app.step
def count_in_step() -> int:
    return orders.count()


@app.workflow
async def audit() -> list[int]:
    return [await count_in_step(), await count_async.submit(), await count_both_ways.submit()]


@app.task
async def count_async() -> int:
    return await orders.acount()


@app.task
async def block_the_loop() -> int:
    return orders.count()


@tool
def count_orders() -> int:
    '''Count the orders.'''
    return orders.count()


class Counter(Worker):
    def work(self, task):
        return orders.count()


def describe():
    return f"There are {orders.count()} orders."


counter = app.add("counter", Counter)
desk = app.add("desk", "llm", model="openai:gpt-5.4-mini", system_prompt=[describe], tools=[count_orders])


class TestOrders(TestCase):  # its rows are in a transaction that is never committed
    @pytest.fixture(autouse=True)
    def use_sandbox(self, converge_sandbox):
        self.sandbox = converge_sandbox

    def setUp(self):
        orders.create(app_label="order", model="tea")

    def test_a_task_and_a_start_hook_share_the_rows_of_the_test(self):
        assert app.run(place.submit("cake")) == orders.count() == 2
        assert counts[-1] == 1

    def test_a_step_and_the_async_orm(self):
        assert app.run(audit.submit()) == [1, 1, 1]

    def test_a_worker(self):
        assert app.run(counter.submit("count")) == 1

    def test_a_tool_and_a_prompt(self):
        model = self.sandbox.replace_model(desk, [Reply("", (ToolCall("1", "count_orders", {}),)), "One."])
        assert app.run(desk.submit("How many?")) == "One."
        assert "There are 1 orders." in model.asked[0].messages[0].content
        assert model.asked[1].messages[-1].content == "1"

    def test_a_coroutine_still_must_not_block(self):
        with pytest.raises(TaskFailed, match="SynchronousOnlyOperation"):
            app.run(block_the_loop.submit())
"""


@pytest.mark.parametrize("database", [":memory:", "test.db"])
def test_plain_code_uses_the_orm_of_django_inside_the_transaction_of_the_test(tmp_path, monkeypatch, database):
    (tmp_path / "test_site.py").write_text(DJANGO_TESTS)
    monkeypatch.setenv("TEST_DATABASE", database)
    monkeypatch.delenv("DJANGO_ALLOW_ASYNC_UNSAFE", raising=False)
    command = [sys.executable, "-m", "pytest", "-q", "-pconverge.testing._pytest_plugin", "--disable-plugin-autoload"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=60)
    assert "5 passed" in ended.stdout, ended.stdout + ended.stderr
