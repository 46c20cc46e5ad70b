"""A model is told when a server that its task has used has been started again."""

import asyncio
import json
import os
import signal

import pytest

from converge.app import App, tool
from converge.extensions.llm import LLMAgent
from converge.extensions.mcp import MCPTools, _user_connections
from converge.runtime._work.running_task import StoredRunningTask
from tests.e2e.conftest import is_alive
from tests.mcp.carts import NOTICE, cart, cart_options, model, shop, told_at
from tests.mcp.conftest import eventually, pids
from tests.mcp.test_http_tools import JsonServer, SessionServer, by_name, server, serving


def desk_with(*tools):
    app = App()
    return app, app.add("desk", LLMAgent, model(), tools=[*tools])


@pytest.mark.parametrize("per", ["app", "user", "session"])
async def test_after_a_crash_the_model_is_told_once_and_a_later_task_is_not(tmp_path, per):
    app, desk = desk_with(cart(tmp_path, per=per))
    async with app.workers():
        results = await shop(desk, "add tea, die, add jam, show", user="ann", session="chat")
        later = await shop(desk, "show", user="ann", session="chat")
    assert told_at(results) == [2]
    assert json.loads(results[2]).endswith("\n\ncart: jam")
    assert later == ['"cart: jam"']


async def test_each_session_that_has_used_a_server_is_told_once_also_by_another_run(tmp_path):
    def new_desk():
        app = App(f"sqlite:{tmp_path}/desk.db")
        return app, app.add("desk", LLMAgent, model(), tools=[cart(tmp_path, per="app")])

    ann, guest = {"user": "ann", "session": "a"}, {"session": "b"}
    app, desk = new_desk()
    async with app.workers():
        assert [told_at(await shop(desk, "show", **options)) for options in (ann, guest, ann)] == [[], [], []]
    app, desk = new_desk()
    async with app.workers():
        turns = (ann, guest, ann, {"session": "new"})
        assert [told_at(await shop(desk, "show, show", **options)) for options in turns] == [[0], [0], [], []]


async def test_each_task_that_has_used_a_shared_server_is_told_whoever_has_restarted_it(tmp_path):
    @tool
    async def meanwhile() -> list[int]:
        """Let another task lose the server, and start it again."""
        return told_at(await shop(other, "die, show"))

    app, desk = desk_with(cart(tmp_path), meanwhile)
    other = app.add("other", LLMAgent, model(), tools=[cart(tmp_path)])
    async with app.workers():
        used_before = await shop(desk, "add tea, meanwhile, show")
        not_used_before = await shop(desk, "meanwhile, show")
    assert used_before[1] == "[1]"
    assert told_at(used_before) == [2]
    assert told_at(not_used_before) == []


async def test_only_the_server_that_was_restarted_has_the_notice(tmp_path):
    app, desk = desk_with(cart(tmp_path, prefix="a_"), cart(tmp_path, prefix="b_"))
    async with app.workers():
        results = await shop(desk, "a_show, b_show, a_die, b_add tea, a_add tea, b_count, a_count")
    assert told_at(results) == [4]


async def test_an_error_and_each_form_of_result_begin_with_the_notice(tmp_path):
    app, desk = desk_with(cart(tmp_path))
    async with app.workers():
        _, error, after = await shop(desk, "die, fail, show")
        _, structured = await shop(desk, "die, count")
        _, blocks = await shop(desk, "die, blocks")
    assert NOTICE in error
    assert json.loads(error)["error"].endswith("\n\nout of stock")
    assert NOTICE not in after
    notice, *texts = json.loads(blocks)
    assert NOTICE in notice
    assert texts == ["one", "two"]
    assert [*json.loads(structured).items()] == [("server_restarted", notice), ("items", 0)]


@pytest.mark.parametrize("end", ["exit", "idle", "evicted"])
async def test_the_model_is_told_of_a_server_that_has_ended_between_its_calls(tmp_path, monkeypatch, caplog, end):
    @tool
    async def think() -> str:
        """Take until the server has ended."""
        if end == "exit":
            os.kill(pids(tmp_path)[1], signal.SIGKILL)
            await eventually(lambda: "the next call of one of its tools restarts it" in caplog.text)
        elif end == "evicted":
            thinking.set()
            await bob
        await eventually(lambda: not is_alive(pids(tmp_path)[1]))
        return "done"

    async def shop_as_bob():
        if end == "evicted":
            await thinking.wait()
            assert told_at(await shop(other, "show", user="bob")) == []

    monkeypatch.setattr(_user_connections, "IDLE_SEC", 0 if end == "idle" else 300)
    monkeypatch.setattr(_user_connections, "MAX_CONNECTIONS", 1)
    thinking = asyncio.Event()
    app, desk = desk_with(cart(tmp_path, per="user"), think)
    other = app.add("other", LLMAgent, model(), tools=[cart(tmp_path, per="user")])
    async with app.workers():
        bob = asyncio.create_task(shop_as_bob())
        results = await shop(desk, "add tea, think, show", user="ann")
        await bob
    assert results[1] == '"done"'
    assert told_at(results) == [2]


@pytest.mark.parametrize(("kind", "expected"), [(SessionServer, [1]), (JsonServer, [])])
async def test_a_new_connection_to_a_remote_server_counts_only_if_that_keeps_sessions(kind, expected):
    tokens = iter(["for the list", "old", "new", "new"])
    async with serving(server(kind)) as url:
        app, desk = desk_with({"use": "mcp", "url": url, "headers": {"X-Key": lambda: next(tokens)}})
        async with app.workers():
            assert told_at(await shop(desk, "echo, echo, echo")) == expected


async def test_a_program_gets_its_results_unchanged(tmp_path):
    app = App()

    @app.task
    async def crash_and_count() -> dict:
        await asyncio.gather(tools["die"].run({}), return_exceptions=True)
        return await tools["count"].run({})

    async with MCPTools(**cart_options(tmp_path)) as listed, app.workers():
        tools = by_name(listed)
        assert await crash_and_count.submit() == {"items": 0}


async def test_a_tool_that_opens_a_server_for_each_call_gets_its_results_unchanged(tmp_path):
    @tool
    async def add_alone(item: str) -> str:
        """Add an item to a new cart."""
        async with MCPTools(**cart_options(tmp_path)) as tools:
            return await by_name(tools)["add"].run({"item": item})

    app, desk = desk_with(add_alone)
    async with app.workers():
        assert await shop(desk, "add_alone tea, add_alone jam") == ['"cart: tea"', '"cart: jam"']


@pytest.mark.parametrize("method", ["read_attachment", "update_attachment", "update_session_note"])
async def test_a_store_that_fails_is_logged_and_costs_no_result(tmp_path, monkeypatch, caplog, method):
    async def fail(*arguments):
        raise OSError("disk full")

    monkeypatch.setattr(StoredRunningTask, method, fail)
    app, desk = desk_with(cart(tmp_path))
    async with app.workers():
        assert await shop(desk, "add tea") == ['"cart: tea"']
    assert "disk full" in caplog.text


async def test_what_a_task_has_stored_about_its_servers_is_erased_with_its_user(tmp_path):
    app, desk = desk_with(cart(tmp_path, per="user"))
    async with app.workers():
        await shop(desk, "show", user="ann", session="chat")
        assert [key for key in app.tasks.store.list("memo:") if key.endswith("mcp-starts")]
        app.tasks.forget_user("ann")
        assert app.tasks.store.list("memo:") == app.tasks.store.list("agent-session:") == []
