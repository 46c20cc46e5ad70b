"""Neither a stranger nor one client takes the server, its memory or a result from the others."""

import asyncio
import json
import ssl
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import httpx2
import pytest

from converge.application.tools import ToolRunner
from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core._footprint import has_too_many_values
from converge.core.store import Store
from converge.core.task import Task
from converge.core.tools import ToolRegistry
from converge.core.tools import tool as as_tool
from converge.extensions.mcp import MCPServerUnavailable, MCPToolError, MCPTools
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import _client_tasks
from converge.mcp_server import TaskTools, _http, _registry_server, _task_tools, server_of
from converge.observability._http import asgi as _asgi
from converge.observability._http.server import Address
from converge.observability.http import read_tokens
from tests.mcp.conftest import Fake, eventually
from tests.websocket.test_hub import write_certificate


def tools_on(store: Store, **options: Any) -> TaskTools:
    return TaskTools(TaskManager(store), PoolManager(store), **options)


class Served:
    """A server for the clients ann and bob, whose tokens are their names."""

    def __init__(self, url: str, http: httpx2.AsyncClient, tasks: TaskManager) -> None:
        self.url, self.http, self.tasks = url, http, tasks
        self.writers: list[asyncio.StreamWriter] = []

    async def post(self, client: str, tool: str, **arguments: Any) -> httpx2.Response:
        call = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": tool, "arguments": arguments}}
        headers = {"Authorization": f"Bearer {client}", "Accept": "application/json, text/event-stream"}
        return await self.http.post(self.url, json=call, headers=headers)

    async def call(self, client: str, tool: str, **arguments: Any) -> Any:
        result = json.loads((await self.post(client, tool, **arguments)).text.partition("data: ")[2])["result"]
        return result.get("structuredContent") or result["content"][0]["text"]

    async def connect(self, send: bytes = b"", source: str = "127.0.0.1") -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection("127.0.0.1", httpx2.URL(self.url).port, local_addr=(source, 0))
        self.writers.append(writer)
        writer.write(send)
        return reader


@asynccontextmanager
async def serving(*extra_tools: Any, **options: Any) -> AsyncIterator[Served]:
    store, registry, stop = MemoryStore(), ToolRegistry(), asyncio.Event()
    for tool in tools_on(store, max_open=2).tools():
        registry.register(tool)
    for extra in extra_tools:
        registry.register(extra)
    server, ready = server_of(registry, ToolRunner("mcp", registry)), asyncio.Future[str]()
    options = {"tokens": {"ann": "ann", "bob": "bob"}, "stateless": True} | options
    job = asyncio.create_task(_http.serve_http(server, Address("127.0.0.1", 0), stop, ready.set_result, **options))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    async with asyncio.timeout(60):
        served = Served(await ready, httpx2.AsyncClient(verify=tls, timeout=60, trust_env=False), TaskManager(store))
        try:
            yield served
        finally:
            for writer in served.writers:
                writer.close()
            await served.http.aclose()
            stop.set()
            await job


async def until_closed(reader: asyncio.StreamReader) -> None:
    with suppress(ConnectionError):
        await reader.read()


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
@pytest.mark.parametrize("has_tls", [False, True])
async def test_a_flood_of_connections_displaces_only_its_own(
    has_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_asgi, "MAX_IDLE", 4)
    monkeypatch.setattr(_asgi, "AUTHENTICATION_SEC", 600)
    cert, key = write_certificate(tmp_path, "server") if has_tls else (None, None)
    async with serving(cert=cert, key=key) as served:
        slow = await served.connect()
        flood = [await served.connect(source="127.0.0.2") for _ in range(12)]
        await asyncio.gather(*map(until_closed, flood[:-3]))
        assert (await served.call("ann", "list_tasks"))["tasks"] == []
        assert not slow.at_eof()


async def test_a_connection_without_a_token_is_closed_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_asgi, "AUTHENTICATION_SEC", 0.05)
    async with serving() as served:
        for sent in (b"", b"POST /mcp HTTP/1.1\r\nHost", b"\xff\r\n\r\n"):
            await until_closed(await served.connect(sent))


async def test_a_body_that_never_comes_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_asgi, "TRANSFER_SEC", 0.05)
    async with serving() as served:
        head = b"POST /mcp HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer ann\r\nContent-Length: 9\r\n\r\n"
        assert b" 408 " in await (await served.connect(head)).read()


@pytest.mark.parametrize(
    ("module", "limits", "said"),
    [
        (_asgi, {"MAX_REQUESTS": 2, "_MIN_SHARE": 1}, "1 requests in progress"),
        (_asgi, {"MAX_TOTAL_BYTES": 400, "MAX_BODY_BYTES": 200}, "200 bytes of requests in progress"),
    ],
)
async def test_a_client_uses_up_only_its_own_share(
    module: object, limits: dict[str, int], said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in limits.items():
        monkeypatch.setattr(module, name, value)
    async with serving() as served:

        async def is_served(client: str = "ann") -> bool:
            return "left_out" in (await served.post(client, "list_tasks")).text

        waiting = asyncio.create_task(served.post("ann", "submit_task", objective="x", wait_sec=600))
        await eventually(served.tasks.list_pending_tasks)
        assert said in (await served.post("ann", "list_tasks")).text
        assert await is_served("bob")
        waiting.cancel()
        await eventually(is_served)


async def test_running_calls_are_limited_for_each_client(monkeypatch):
    monkeypatch.setattr(_registry_server, "MAX_CALLS", 1)
    began, end = asyncio.Event(), asyncio.Event()

    @as_tool(isolation="inline")
    async def slow() -> None:
        began.set()
        await end.wait()

    async with serving(slow) as served:
        running = asyncio.create_task(served.post("ann", "slow"))
        await began.wait()
        assert "1 calls are running" in await served.call("ann", "list_tasks")
        assert (await served.call("bob", "list_tasks"))["tasks"] == []
        end.set()
        await running


async def test_without_tokens_waits_keep_nobody_out(monkeypatch):
    monkeypatch.setattr(_registry_server, "MAX_CALLS", 2)
    monkeypatch.setattr(_task_tools, "_MAX_WAITS", 3)
    async with serving(tokens=None) as served:
        task_id = (await served.call("any", "submit_task", objective="x"))["task_id"]
        waits = []
        while not any(wait.done() for wait in waits):
            waits.append(asyncio.create_task(served.call("any", "task_result", task_id=task_id, wait_sec=600)))
            await served.call("other", "list_tasks")
            await asyncio.sleep(0.02)
        assert len(waits) > 3
        assert (await served.call("other", "cancel_task", task_id=task_id))["cancelled"]
        assert [(await wait)["state"] for wait in (waits[0], waits[-1])] == ["pending", "cancelled"]
        await asyncio.gather(*waits)


async def test_without_tokens_streams_keep_nobody_out(monkeypatch):
    monkeypatch.setattr(_asgi, "MAX_REQUESTS", 4)
    hello = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "any", "version": "1"}}
    call, accept = (
        {"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": hello},
        "application/json, text/event-stream",
    )
    async with serving(tokens=None, stateless=False) as served:
        streams = []
        for _ in range(6):
            session = (await served.http.post(served.url, json=call, headers={"Accept": accept})).headers[
                "mcp-session-id"
            ]
            head = f"GET /mcp HTTP/1.1\r\nHost: localhost:1\r\nAccept: {accept}\r\nMcp-Session-Id: {session}\r\n\r\n"
            streams.append(await served.connect(head.encode()))
            assert b" 200 " in await streams[-1].readline()
        await asyncio.gather(*map(until_closed, streams[:4]))


@pytest.mark.guarantee("An MCP client can see")
async def test_each_token_has_its_own_tasks_keys_and_limit() -> None:
    async with serving() as served:
        hers = (await served.call("ann", "submit_task", objective="x", idempotency_key="k"))["task_id"]
        await served.call("ann", "submit_task", objective="y")
        assert "2 tasks are open" in await served.call("ann", "submit_task", objective="z")
        his = (await served.call("bob", "submit_task", objective="x", idempotency_key="k"))["task_id"]
        assert his != hers
        assert [task["task_id"] for task in (await served.call("bob", "list_tasks"))["tasks"]] == [his]
        for tool in ("task_result", "cancel_task"):
            assert "was submitted here" in await served.call("bob", tool, task_id=hers)
        async with MCPTools(url=served.url, headers={"Authorization": "Bearer ann"}, allow=["task_result"]) as tools:
            assert await tools[0].run({"task_id": hers}) == {"task_id": hers, "state": "pending"}


def test_two_tokens_in_variables_of_one_name_are_two_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    names: list[str] = []
    for token in ("one", "one", "two"):
        monkeypatch.setenv("TOKEN", token)
        names += read_tokens(("TOKEN",))
    assert names[0] == names[1] != names[2]


async def test_servers_on_one_store_share_the_limit_and_the_list(tmp_path: Path) -> None:
    with SQLiteStore(tmp_path / "work.db") as store:
        racing = [tools_on(store, max_open=2).submit_task("x") for _ in range(8)]
        await asyncio.gather(*racing, return_exceptions=True)
        assert len(TaskManager(store).list_pending_tasks()) == 2
        restarted = tools_on(store, max_open=2)
        first, _ = (await restarted.list_tasks())["tasks"]
        await restarted.cancel_task(first["task_id"])
        with pytest.raises(ValueError, match="timeout_sec"):
            await restarted.submit_task("takes no place", timeout_sec=-1)
        for _ in range(2):
            await restarted.submit_task("takes one place", idempotency_key="k")
        assert (await tools_on(store, client="other").list_tasks())["tasks"] == []


async def test_the_place_of_a_task_that_was_never_stored_is_free_later(monkeypatch: pytest.MonkeyPatch) -> None:
    class Dying(TaskManager):
        def submit(self, task: Task) -> str:
            raise ConnectionError

    store = MemoryStore()
    with pytest.raises(ConnectionError):
        await TaskTools(Dying(store), PoolManager(store)).submit_task("x")
    with pytest.raises(ValueError, match="1 tasks are open"):
        await tools_on(store, max_open=1).submit_task("x")
    monkeypatch.setattr(_client_tasks, "_RESERVATION_SEC", 0)
    await tools_on(store, max_open=1).submit_task("x")


@pytest.mark.parametrize(
    "large",
    [
        {"inputs": {"a": [[[]] * 200] * 200}},
        {"inputs": {"a": "x" * 300_000 + "😀"}},  # four bytes for each letter
        {"required_capabilities": ["ab"] * 30_000},
    ],
)
async def test_a_task_is_measured_by_the_memory_it_takes(large: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="too many bytes in memory"):
        await tools_on(MemoryStore()).submit_task("x", **large)


@pytest.mark.parametrize("text", ["\\", '"', '\\"', ",[{:" * 100, "\u2200"])
def test_values_are_counted_whatever_the_strings_hold(text: str) -> None:
    assert not has_too_many_values(json.dumps([text] * 10).encode(), 20)
    for encoding in ("utf-8", "utf-16"):
        for many in ([text] * 30, [text, *[0] * 30, text]):
            assert has_too_many_values(json.dumps(many, ensure_ascii=False).encode(encoding), 20)


async def test_the_status_and_the_text_of_a_refusal_are_in_the_error() -> None:
    async with serving() as served:
        with pytest.raises(MCPServerUnavailable, match="HTTP 401 Unauthorized: the token is missing"):
            await MCPTools(url=served.url).__aenter__()
        async with MCPTools(url=served.url, headers={"Authorization": "Bearer ann"}, allow=["submit_task"]) as tools:
            with pytest.raises(MCPToolError, match=r"HTTP 413 .*more than 50000 JSON values"):
                await tools[0].run({"objective": "x", "inputs": {"a": [0] * 50_000}})


async def test_the_last_words_of_a_program_are_in_the_error_without_its_secrets(fake: Fake) -> None:
    script = 'seq 30000 >&2; printf "$API_TOKEN has expired\\a" >&2; exit 4'
    with pytest.raises(MCPServerUnavailable, match=r"exit code 4; stderr: ….* 30000 \*\*\* has expired\\x07$"):
        await MCPTools(command="sh", args=["-c", script], env={"API_TOKEN": "s3cret"}).__aenter__()
    async with fake(allow=["die"]) as tools:
        with pytest.raises(MCPServerUnavailable, match="exit code 3; stderr: hello from the server"):
            await tools[0].run({})
