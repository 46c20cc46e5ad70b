"""A call that waits for the page, under deploys and backtests, and in the places that cannot ask a page."""

import asyncio
import inspect
import json
import subprocess
import sys
from contextlib import asynccontextmanager

import httpx
import pytest
from starlette.testclient import TestClient

from converge.app import App, tool
from converge.chat import chat_api
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall, page_tool
from tests.agent_contract import conftest  # noqa: F401  # keeps the frameworks offline
from tests.agent_contract.desk import FRAMEWORKS
from tests.chat.pages import assemble, events_in, question, shown
from tests.chat.test_page_tools import with_output


def ask_then_repeat(messages):
    if messages[-1].role == "tool" and "closed" not in messages[-1].content:
        return f"Got {messages[-1].content}"
    return Reply("", (ToolCall("1", "count", {}),))


def counting(kind):
    def count() -> kind:
        """Ask for a number."""
        return "of the server"

    return count


@asynccontextmanager
async def deployed(folder, tools, **options):
    """Yield a function that posts a message, and returns the answer as a page has it then."""
    app = App(f"sqlite:{folder}/shop.db")
    app._file = folder / "shop.py"  # so that its keys are there too
    desk = app.add("desk", LLMAgent, ScriptedProvider(ask_then_repeat), tools=tools, **options)
    web = chat_api(app, desk, user=lambda request: "ann", page_tools=["count"])

    async def post(message):
        response = await client.post("/chat", json={"id": "t", "message": message, "tools": ["count"]})
        return assemble(events_in(response), message if message["role"] == "assistant" else None)

    client = httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://shop")
    async with client, app.workers(), asyncio.timeout(60):
        yield post


@pytest.mark.parametrize(
    ("later_tools", "options", "words"),
    [
        ([page_tool(counting(int))], {"long_tasks": True}, "Got 3"),
        ([page_tool(counting(str))], {}, "does not have the type"),
        ([], {}, "this tool has been removed"),
        ([tool(counting(str))], {}, "this tool has been removed"),
    ],
    ids=["the same tool", "another type", "no tool", "a tool of the server"],
)
async def test_a_waiting_call_outlasts_a_deploy(tmp_path, later_tools, options, words):
    async with deployed(tmp_path, [page_tool(counting(int))]) as post:
        asking = await post(question("Go."))
    async with deployed(tmp_path, later_tools, **options) as post:
        assert words in shown(await post(with_output(asking, output=3)))[-1]


@pytest.mark.parametrize(
    ("kind", "output", "words"),
    [(str, "card 4111", '"card ****"'), (list[str], ["4111"], '["****"]'), (float, 0.4111, "was blocked")],
)
async def test_the_model_and_the_thread_get_an_answer_as_the_check_leaves_it(tmp_path, kind, output, words):
    options = {"check_question": lambda text: text.replace("4111", "****")}
    async with deployed(tmp_path, [page_tool(counting(kind))], **options) as post:
        ended = await post(with_output(await post(question("Go.")), output=output))
    assert words in shown(ended)[-1]
    assert "4111" not in str([part for part in ended["parts"] if part.get("state") == "output-available"])


async def test_a_model_may_ask_again_after_the_page_has_reported_an_error(tmp_path):
    async with deployed(tmp_path, [page_tool(counting(int))]) as post:
        asking = await post(question("Go."))
        for _ in range(2):
            asking = await post(with_output(asking, state="output-error", errorText="closed"))
        assert shown(await post(with_output(asking, output=3)))[-1] == "Got 3"


def test_a_test_client_that_would_wait_for_ever_in_the_sandbox_is_told_what_to_do(converge_sandbox):
    app = App()
    desk = app.add("desk", LLMAgent, ScriptedProvider(["Hello."]))
    client = TestClient(chat_api(app, desk, user=lambda request: "ann"))
    with pytest.raises(RuntimeError, match="call them inside `async with app:`"):
        client.post("/chat", json={"id": "t", "message": question("Hello")})


count = page_tool(counting(int))


async def test_a_config_names_a_page_tool_as_a_plugin(tmp_path, monkeypatch):
    metadata = tmp_path / "shop_tools-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: shop-tools\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(f"[converge.tools]\ncount = {__name__}:count\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("converge.plugins._manager._default", None)
    async with deployed(tmp_path, ["count"]) as post:
        assert shown(await post(with_output(await post(question("Go.")), output=3)))[-1] == "Got 3"


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_agent_of_another_framework_cannot_be_given_a_page_tool(framework):
    with pytest.raises((AttributeError, ValueError), match=r"only in the tools of an LLMAgent|PageTool"):
        FRAMEWORKS[framework].build("http://127.0.0.1:1/v1", "Help.", [count], [])


PROGRAM = f"""
from converge.app import App
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall, page_tool

{inspect.getsource(ask_then_repeat)}
{inspect.getsource(counting)}
app = App("sqlite:shop.db")
app.add("desk", LLMAgent, ScriptedProvider(ask_then_repeat), tools=[page_tool(timeout_sec=TIMEOUT)(counting(int))])
"""


@pytest.mark.parametrize(("timeout", "verdict"), [("600", "same"), ("5", "calls")])
def test_a_backtest_takes_the_answer_that_the_page_has_given(tmp_path, timeout, verdict):
    async def chat():
        async with deployed(tmp_path, [count]) as post:
            await post(with_output(await post(question("Go.")), output=3))

    asyncio.run(chat())
    (tmp_path / "shop.py").write_text(PROGRAM.replace("TIMEOUT", timeout))
    command = [sys.executable, "-m", "converge.cli", "backtest", "shop.py", "--json"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert json.loads(done.stdout)["verdict"] == verdict
