"""A workflow's state and questions, from both HTTP APIs, the task's page and the commands."""

import asyncio
import json
from contextlib import asynccontextmanager
from functools import partial

import pytest
from click.testing import CliRunner

from converge.app import App, answer, set_state
from converge.application._http.task_api import TaskApi
from converge.cli.main import cli
from converge.extensions.storage.sqlite import SQLiteStore
from converge.observability._http.server import Address, HttpServer
from converge.ops import read_audit
from tests.dashboard.browser import CHROMIUM, chromium
from tests.dashboard.scene import KEY, serving
from tests.dashboard.test_api import Client


@pytest.fixture
def store(tmp_path):
    with SQLiteStore(tmp_path / "run.db", "process") as store:
        yield store


@pytest.fixture
async def task_id(store):
    app = App(store)

    async def move(city: str) -> str | list[int | float]:
        if city == "1234567890123456789":
            return [int(city), -int(city), 1.0]
        if not city:
            raise ValueError("a city is needed")
        if city == "Atlantis":
            raise LookupError(city)
        await set_state({"city": city})
        return f"to {city}"

    @app.workflow
    async def order() -> None:
        while True:
            await answer("move", move)

    async with app.workers():
        yield (await order.submit().stored()).id


@asynccontextmanager
async def port_of_run(store):
    async with HttpServer({}, Address("127.0.0.1", 0), mounts={"/tasks/": TaskApi(store, KEY).handle}) as server:
        yield server.url


@asynccontextmanager
async def dashboard(store):
    with serving(store, allow_submit=True) as url:
        yield url


@pytest.mark.parametrize("server", [port_of_run, dashboard])
async def test_both_apis_answer_alike(store, task_id, server):
    move = f"POST /tasks/{task_id}/questions/move"
    state = f"GET /tasks/{task_id}/state"
    async with server(store) as url:
        api = partial(asyncio.to_thread, Client(url, store))
        assert await api(state) == (200, {"value": None})
        assert await api(move, ["Rome"], Idempotency_Key="k") == (200, {"value": "to Rome"})
        assert await api(move, {"city": "Bern"}) == (200, {"value": "to Bern"})
        assert await api(move, ["Rome"], Idempotency_Key="k") == (200, {"value": "to Rome"})
        assert await api(move, [""]) == (422, {"error": "a city is needed"})
        assert [(await api(move, body))[0] for body in ([7], "Rome", b"")] == [400] * 3
        assert (await api(move, ["Oslo"], Idempotency_Key="k"))[0] == 409
        status, error = await api(f"{move}d?wait=0", [], Idempotency_Key="late")
        assert (status, error["key"]) == (504, "late")
        assert [(await api(move, ["Atlantis"]))[0] for _ in range(2)] == [424, 409]
        assert await api(state) == (200, {"value": {"city": "Bern"}})
        assert [(await api(route.replace(task_id, "x")))[0] for route in (move, state)] == [404] * 2


async def test_the_commands_ask_and_show(store, task_id, tmp_path):
    async def converge(command, *words, code=0):
        line = [command, task_id[:8], *words, "--store", f"sqlite:{tmp_path / 'run.db'}"]
        result = await asyncio.to_thread(CliRunner().invoke, cli, line)
        assert result.exit_code == code, result.output
        return result.output

    assert await converge("ask", "move", '["Rome"]') == '"to Rome"\n'
    assert json.loads(await converge("state")) == {"city": "Rome"}
    assert 'workflow state: {"city": "Rome"}' in await converge("task")
    assert "a city is needed" in await converge("ask", "move", '{"city": ""}', code=1)
    assert "must be a list" in await converge("ask", "move", '"Rome"', code=1)
    assert "still may" in await converge("ask", "other", "--wait", "0", code=124)
    assert ("ask", f"{task_id} move") in [(entry.action, entry.target) for entry in read_audit(store)]


@pytest.mark.skipif(CHROMIUM is None, reason="chromium not found; on Debian: apt install chromium")
async def test_a_person_asks_on_the_page_of_the_task(store, task_id):
    def visit():
        with chromium() as browser, serving(store, allow_submit=True) as url:
            browser.open(f"{url}#key={KEY}")
            browser.see("Start")
            browser.open(f"{url}#/task?id={task_id}")
            browser.see("move", ".awaited")
            browser.type("[name=question] input", '["<b>Rømø"]')
            browser.press("\r")
            browser.see('Reply: "to <b>Rømø"', "#toast")
            browser.see("<b>Rømø", "[data-key=state]")
            browser.type("[name=question] input", '["1234567890123456789"]')
            browser.press("\r")
            browser.see("Reply: [1234567890123456789, -1234567890123456789, 1.0]", "#toast")
            browser.click("#close-toast")
            assert browser.text(".toast") == ""
            browser.type("[name=question] input", '[""]')
            browser.press("\r")
            browser.see("a city is needed", ".form-error, #toast.error")
            assert browser.exceptions == []

    await asyncio.to_thread(visit)
