"""The numbers in a client's call reach a `Decimal` with all their digits."""

import asyncio
import json
import subprocess
from decimal import Decimal

import httpx2
import pytest

from converge.app import App
from converge.extensions.storage.sqlite import SQLiteStore
from tests.mcp.serving import command, serving_http, write_config

AMOUNTS = "[1.234567890123456789, 1.10]"
HELLO = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}
MESSAGES = [
    json.dumps({"jsonrpc": "2.0", "id": 0, "method": "initialize", "params": HELLO}),
    json.dumps({"jsonrpc": "2.0", "method": "notifications/initialized"}),
    *(
        f'{{"jsonrpc": "2.0", "id": {number}, "method": "tools/call", "params": {params}}}'
        for number, params in enumerate(
            [
                f'{{"name": "show", "arguments": {{"amounts": {AMOUNTS}, "kg": 0.50}}}}',
                '{"name": "show", "arguments": {"amounts": [], "kg": 1e400}}',
                '{"name": "submit_task", "arguments": {"objective": "pay", "required_capabilities": ["pay"], '
                f'"inputs": {{"amounts": {AMOUNTS}}}, "wait_sec": 60.00}}}}',
            ],
            1,
        )
    ),
]
TOOL = """
from decimal import Decimal
from converge.core.tools import tool

@tool(isolation="inline")
async def show(amounts: list[Decimal], kg: float) -> str:
    return f"[{', '.join(map(str, amounts))}] {kg}"
"""


async def over_stdio(arguments):
    def talk():
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command("mcp", "serve", *arguments), **pipes) as server:
            for message in MESSAGES:
                print(message, file=server.stdin, flush=True)
                if '"id"' in message:
                    yield server.stdout.readline()

    return await asyncio.to_thread(list, talk())


async def over_http(arguments):
    headers = {"Accept": "application/json, text/event-stream", "Content-Type": "application/json"}
    async with serving_http(*arguments) as url, httpx2.AsyncClient(timeout=60, trust_env=False) as http:
        answers = []
        for message in MESSAGES:
            answer = await http.post(url, content=message, headers=headers)
            headers |= {name: value for name, value in answer.headers.items() if name == "mcp-session-id"}
            answers += [answer.text.rpartition("data: ")[2]] if answer.text else []
        return answers


@pytest.mark.soak
@pytest.mark.parametrize("ask", [over_stdio, over_http])
async def test_a_tool_and_a_task_get_all_digits(ask, tmp_path, monkeypatch):
    (tmp_path / "showing.py").write_text(TOOL)
    (information := tmp_path / "showing-1.0.dist-info").mkdir()
    (information / "METADATA").write_text("Metadata-Version: 2.1\nName: showing\nVersion: 1.0\n")
    (information / "entry_points.txt").write_text("[converge.tools]\nshow = showing:show\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with SQLiteStore(tmp_path / "work.db") as store:
        app = App(store)

        @app.task
        async def pay(amounts: list[Decimal]) -> str:
            return f"[{', '.join(map(str, amounts))}]"

        async with app.workers():
            answers = await ask(["--store", write_config(tmp_path), "--tool", "show"])
    shown, refused, paid = (json.loads(each)["result"] for each in answers[1:])
    assert shown["structuredContent"] == {"result": f"{AMOUNTS} 0.5"}
    assert "$.kg: a float cannot hold 1E+400" in refused["content"][0]["text"]
    assert paid["structuredContent"]["result"] == AMOUNTS
