"""A long task with Anthropic's SDK and thinking blocks, on SQLite and PostgreSQL, and in a backtest."""

import asyncio
import hashlib
import json
import os
import subprocess
import sys
import threading
from contextlib import aclosing
from uuid import uuid4

import pytest
from local_postgres import LocalPostgres

from converge.app import App, current_call, tool
from converge.extensions.llm import AnthropicProvider, LLMAgent
from converge.extensions.llm.testing._server import LoopbackServer, Raw

CONTEXT_TOKENS = 24_000
CHAPTERS = 45


def without_marks(value):
    if isinstance(value, dict):
        return {name: without_marks(item) for name, item in value.items() if name != "cache_control"}
    return [*map(without_marks, value)] if isinstance(value, list) else value


def signature_of(body, turns):
    """As Anthropic's does, a signature covers all that the model had been sent."""
    sent = without_marks([body.get("system"), body["tools"], turns])
    return hashlib.sha256(json.dumps(sent, sort_keys=True).encode()).hexdigest()


class Claude(LoopbackServer):
    """Thinks before each reply, and writes one chapter in each round. It hangs once, at the chapter `hangs_at`."""

    def __init__(self, hangs_at):
        super().__init__()
        self.hangs_at = hangs_at
        self.hangs = threading.Event()
        self.problems = []
        self.bodies = []
        self.summaries = 0

    def respond(self, seen):
        body = seen.body
        turns = body["messages"]
        self.bodies.append(body)
        self.check(body)
        if "Write a summary" in json.dumps(turns[-1]):
            self.summaries += 1
            return self.reply(body, [{"type": "text", "text": "Some chapters are written."}])
        used = [block for turn in turns for block in turn["content"] if block["type"] == "tool_use"]
        number = int(used[-1]["id"].split("_")[1]) + 1 if used else 0
        if number == self.hangs_at and not self.hangs.is_set():
            self.hangs.set()
            self.closing.wait(60)
            return None
        if number == CHAPTERS:
            return self.reply(body, [{"type": "text", "text": "Done."}])
        wanted = [("source", {"number": number}), ("source", {"number": -number})]
        wanted += [("write", {"number": number, "text": "y" * 900}), ("publish", {})]
        blocks = [
            {"type": "tool_use", "id": f"toolu_{number}_{place}", "name": name, "input": arguments}
            for place, (name, arguments) in enumerate(wanted)
        ]
        return self.reply(body, blocks)

    def check(self, body):
        turns = body["messages"]
        if len(json.dumps(body)) // 4 + body["max_tokens"] > CONTEXT_TOKENS:
            self.problems.append("too long")
        for place, turn in enumerate(turns):
            if turn["role"] != ("assistant" if place % 2 else "user"):
                self.problems.append("the roles do not alternate")
            used = [block["id"] for block in turn["content"] if block["type"] == "tool_use"]
            if used and used != [block["tool_use_id"] for block in turns[place + 1]["content"][: len(used)]]:
                self.problems.append("a call has no result")
            signatures = [block["signature"] for block in turn["content"] if block["type"] == "thinking"]
            if signatures and signatures != [signature_of(body, turns[:place])]:
                self.problems.append("an invalid signature")

    def reply(self, body, blocks):
        thought = {"type": "thinking", "thinking": "Hm. " * 100, "signature": signature_of(body, body["messages"])}
        reason = "tool_use" if blocks[0]["type"] == "tool_use" else "end_turn"
        message = {"id": "m", "type": "message", "role": "assistant", "model": body["model"], "stop_reason": reason}
        usage = {"input_tokens": 1_000, "output_tokens": 100}
        return Raw(json.dumps(message | {"content": [thought, *blocks], "usage": usage}).encode())


@pytest.fixture(params=["sqlite", "postgres"])
def address(request, tmp_path):
    if request.param == "sqlite":
        yield f"sqlite:{tmp_path / 'store.db'}"
    else:
        with LocalPostgres() as server:
            yield f"{server.url}?schema=test_{uuid4().hex}"


async def test_thinking_blocks_stay_valid_through_cuts_summaries_and_a_restart(address, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    written = []
    publishing_keys = set()

    @tool(read_only=True)
    async def source(number: int) -> str:
        return "x" * (3_000_000 if number == 20 else 1_500)

    @tool
    async def write(number: int, text: str) -> None:
        written.append(number)

    @tool
    async def publish() -> None:
        publishing_keys.add(current_call().once_key)
        raise ValueError("a chapter is missing")

    async def serve(claude, wait):
        thinking = {"thinking": {"type": "enabled", "budget_tokens": 2_000}}
        settings = {"base_url": claude.root, "context_tokens": CONTEXT_TOKENS, "extra_body": thinking}
        async with aclosing(AnthropicProvider("key", "claude-sonnet-4-5", **settings)) as model:
            app = App(address)
            author = app.add("author", LLMAgent, model, "Write.", tools=[source, write, publish], long_tasks=True)
            with app.tasks.store:
                async with app.workers():
                    return await wait(author.options(key="the book", budget={"money": 5}).submit("Write the book."))

    with Claude(hangs_at=30) as claude:
        await serve(claude, lambda _: asyncio.to_thread(claude.hangs.wait, 60))
        before_restart = claude.bodies[-1]
        requests = len(claude.bodies)
        assert await serve(claude, lambda handle: handle) == "Done."
    assert claude.problems == []
    assert claude.bodies[requests] == before_restart
    assert claude.summaries >= 2
    assert sum('"thinking", "thinking"' in json.dumps(body["messages"]) for body in claude.bodies) > CHAPTERS // 2
    assert written == [*range(CHAPTERS)]
    assert len(publishing_keys) == 1


PROGRAM = """
import os
from converge.app import App, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.extensions.llm.errors import ContextFull

app = App("sqlite:shop.db")

@tool
async def write(number: int, text: str) -> str:
    print("writing")
    if number < 0:
        raise ValueError("not yet")
    return "x" * (90_000 if number == 3 else 2_000)

def model(messages):
    if sum(len(message.content) + len(str(message.tool_calls)) // 2 for message in messages) > 64_000:
        raise ContextFull("too long", context_tokens=16_000)
    if "Write a summary" in messages[-1].content:
        return "Some are written."
    ids = [call.id for message in messages for call in message.tool_calls]
    number = int(ids[-1]) + 1 if ids else 0
    if number == 6:
        return Reply("", (ToolCall("6", "read_result", {"result_id": "r4.0"}),))
    arguments = {"number": -1 if number in (1, 5) else number, "text": "y" * 900}
    return "Done." if number == 30 else Reply("", (ToolCall(str(number), "write", arguments),))

desk = app.add("desk", LLMAgent, ScriptedProvider(model), os.environ["PROMPT"], tools=[write], long_tasks=True)

async def main():
    print(await desk.ask("Write."))

if __name__ == "__main__":
    app.run(main())
"""


def test_a_backtest_of_a_long_task_runs_no_effect_and_sends_only_changed_requests(tmp_path):
    def run(prompt, *arguments):
        environment = os.environ | {"PROMPT": prompt}
        done = subprocess.run(
            [sys.executable, *arguments], cwd=tmp_path, env=environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    (tmp_path / "shop.py").write_text(PROGRAM)
    assert run("Help.", "shop.py").count("writing") == 29
    unchanged, changed = (run(prompt, "-m", "converge.cli", "backtest", "shop.py") for prompt in ("Help.", "Be kind."))
    assert "1 the same" in unchanged
    assert "Models: 0 requests" in unchanged
    assert "1 the same" in changed
    assert "writing" not in unchanged + changed
