"""A relay keeps its task's budget, ends with the task, and serves nobody else."""

import asyncio
import os
import sys
import threading
from contextlib import suppress

import httpx2
import openai
import pytest

from converge.app import App, GiveUp, TaskFailed
from converge.extensions.llm import Budget, ChatMessage, Guard, OpenAIProvider, guarded, once, relay
from converge.extensions.llm.testing._completions import Completion, events
from converge.testing.llm import Answer, Failure
from tests.llm.providers.loopback import LoopbackVendor, Raw
from tests.llm.relay.shop import CONTEXT, KEY, Model, in_a_task, run_agent, sdk

HELLO = [{"role": "user", "content": "Hello"}]


def swallowing_errors(url):
    try:
        return run_agent(url, lambda item: "Ordered.")
    except openai.APIError as error:
        return str(error)


@pytest.mark.quick
@pytest.mark.parametrize("agent", [swallowing_errors, lambda url: run_agent(url, lambda item: "Ordered.")])
async def test_a_used_up_budget_fails_the_task_without_a_retry_whatever_the_framework_makes_of_it(agent):
    attempts = []

    async def body():
        async with relay(model.url, prices=Budget(input_price=50_000, output_price=0)) as url:
            attempts.append(url)
            return await asyncio.to_thread(agent, url)

    with Model() as model, pytest.raises(TaskFailed, match=r"used up \(money = 1\)"):
        await in_a_task(body, budget={"money": 1}, retries=3)
    assert (model.turns, len(attempts)) == ([0, 1], 1)


async def test_an_error_that_a_framework_returns_as_its_answer_fails_the_task_without_the_key(monkeypatch):
    monkeypatch.setattr("converge.extensions.llm._guard.pauses._FIRST_PAUSE_SEC", 0.001)

    async def body():
        async with relay(vendor.url) as url:
            return swallowing_errors(url)

    with LoopbackVendor("openai") as vendor:
        vendor.will(Failure("no_key"))
        with pytest.raises(TaskFailed, match="HTTP 401: Incorrect API key") as failed:
            await in_a_task(body, retries=0)
    assert KEY not in str(failed.value)
    with pytest.raises(TaskFailed, match="connection failed"):  # the server has stopped
        await in_a_task(body, retries=0)


@pytest.mark.quick
@pytest.mark.parametrize("way", ["provider", "guarded client"])
async def test_a_call_is_charged_once_whichever_way_it_passes(way):
    async def ask(url):
        if way == "provider":
            provider = OpenAIProvider(KEY, "m", base_url=url, api="chat")
            await provider.complete([ChatMessage("user", "Hello")])
            await provider.aclose()
        else:
            async with guarded(httpx2.AsyncClient(verify=CONTEXT)) as http:
                (await http.post(f"{url}/chat/completions", json={"model": "m"})).raise_for_status()

    async def body():
        with Guard():
            async with relay(vendor.url) as url:
                for _ in range(3):
                    await ask(url)

    with LoopbackVendor("openai") as vendor:
        vendor.will(*[Answer()] * 3)
        with pytest.raises(TaskFailed, match="used up"):
            await in_a_task(body, budget={"requests": 2}, timeout=20)
    assert len(vendor.seen) == 2


async def test_a_stream_arrives_while_it_is_written_and_a_client_that_leaves_ends_the_call():
    chunks, closed = events(Completion("m", "One two three", (), "stop", 1, 1).chunks()), asyncio.Event()

    async def serve(reader, writer):
        await reader.readuntil(b"}")
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n" + b"".join(chunks[:2]))
        await reader.read()
        writer.close()
        closed.set()

    async def body():
        async with relay(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}") as url:
            async with sdk(url, openai.AsyncOpenAI) as client:
                stream = await client.chat.completions.create(model="m", messages=HELLO, stream=True)
                text = (await anext(stream), await anext(stream))[1].choices[0].delta.content
                await stream.close()
            await closed.wait()
            return text

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        assert await in_a_task(body, timeout=20, retries=0) == "One t"


@pytest.mark.parametrize("kind", ["coroutine", "thread"])
async def test_after_a_cancel_no_call_and_no_marked_tool_begins(kind):
    app, asked, released, ended, ordered = App("memory"), threading.Event(), threading.Event(), threading.Event(), []

    def agent(url):
        order = once(lambda item: ordered.append(item) or "Ordered.")
        for action in (lambda: run_agent(url, order), lambda: run_agent(url, order), lambda: order("jam")):
            with suppress(openai.APIError, GiveUp):
                action()
        ended.set()

    async def in_a_coroutine() -> None:
        async with relay(model.url) as url:
            await asyncio.to_thread(agent, url)

    def in_a_thread() -> None:
        with relay(model.url) as url:
            agent(url)

    def before(turn):
        if turn == 1:
            asked.set()
            released.wait(20)

    work = app.task(in_a_coroutine if kind == "coroutine" else in_a_thread)
    with Model() as model:
        model.before = before
        async with app.workers():
            handle = await work.submit().stored()
            await asyncio.to_thread(asked.wait, 20)
            handle.cancel()
        released.set()
        assert await asyncio.to_thread(ended.wait, 20)
    assert (model.turns, ordered) == ([0, 1], ["tea"])


async def test_a_subprocess_is_charged():
    script = """if True:
        import os, urllib.request
        for _ in range(3):
            urllib.request.urlopen(os.environ["URL"] + "/chat/completions", b'{"model": "m"}').read()
    """

    async def body():
        async with relay(vendor.url) as url:
            options = {"env": os.environ | {"URL": url, "no_proxy": "*"}, "stderr": asyncio.subprocess.DEVNULL}
            await (await asyncio.create_subprocess_exec(sys.executable, "-S", "-c", script, **options)).wait()

    with LoopbackVendor("openai") as vendor:
        vendor.will(*[Answer()] * 3)
        with pytest.raises(TaskFailed, match="used up"):
            await in_a_task(body, budget={"requests": 2})
    assert len(vendor.seen) == 2


async def test_it_needs_the_secret_and_forwards_only_to_the_named_server():
    async def body():
        async with httpx2.AsyncClient(verify=CONTEXT) as http:
            async with relay(vendor.url + "/") as url:
                root, elsewhere = url.partition("/converge")[0], other.root.removeprefix("http://")
                assert root.startswith("http://127.0.0.1:")
                refused = [f"{root}/files", f"{url[:-1]}/files", f"{url}@{elsewhere}/files"]
                sent = {"json": {"file": "x" * 2_000_000}, "headers": {"host": elsewhere, "x-mine": "kept"}}
                statuses = [(await http.post(each, json={})).status_code for each in refused]
                statuses += [(await http.post(each, **sent)).status_code for each in (f"{url}//{elsewhere}/files",)]
            with pytest.raises(httpx2.ConnectError):
                await http.post(f"{url}/files", json={})
        return statuses

    with LoopbackVendor("openai") as vendor, LoopbackVendor("openai") as other:
        vendor.will(Raw(b"{}", status=307, headers={"location": other.url}))
        assert await in_a_task(body, retries=0) == [404, 404, 404, 307]
    assert [(seen.headers["host"], seen.headers["x-mine"]) for seen in vendor.seen] == [(vendor.root[7:], "kept")]
    assert other.seen == []


@pytest.mark.parametrize("url", [None, "api.openai.com/v1", "ftp://example.com", "https://example.com/v1?key=1"])
def test_a_relay_takes_a_base_url(url):
    with pytest.raises(ValueError, match="takes the base URL"):
        relay(url)


@pytest.mark.parametrize("tool", [object(), dict, lambda: (yield)])
def test_once_takes_a_function(tool):
    with pytest.raises(TypeError, match="before a framework's @tool"):
        once(tool)
