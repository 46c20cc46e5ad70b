"""Two workers bill 20 chats on PostgreSQL, and are killed four times."""

import asyncio
import os
import runpy
import subprocess
import sys

import pytest

from converge.app import TaskFailed

# The n-th call for a user has 2**n input tokens, so a sum of tokens says which calls are on her bill, and how often.
PROGRAM = """
import asyncio, os
from converge.app import App, current_call, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall, Usage

app = App()

def answer(messages):
    with open(os.path.join(os.environ["CALLS"], current_call().user), "a") as calls:
        print(os.getpid(), file=calls, flush=True)
    with open(calls.name) as calls:
        number = len(calls.readlines()) - 1
    usage = Usage(input_tokens=2**number, output_tokens=1)
    if messages[-1].role == "tool":
        return Reply(f"{messages[-1].content} {number}", usage=usage)
    return Reply("", (ToolCall("1", "look", {"number": number}),), usage=usage)

@tool
async def look(number: int) -> int:
    \"""Look something up.\"""
    await asyncio.sleep(0.2)
    return number

budget = {"requests_per_minute": 100_000}
desk = app.add("desk", LLMAgent, ScriptedProvider(answer), tools=[look], budget=budget, concurrency=10)
"""
USERS = [f"user{number}" for number in range(20)]
TURNS = 4


class Workers:
    def __init__(self, folder):
        self._folders = [folder / "one", folder / "two"]
        for own in self._folders:
            own.mkdir()
            (own / "shop.py").write_text(PROGRAM)
        self.running = [*map(self._start, range(2))]
        self.killed = set()

    def _start(self, number):
        command = [sys.executable, "-m", "converge.cli", "run", "shop.py"]
        return subprocess.Popen(command, cwd=self._folders[number], stderr=subprocess.DEVNULL)

    def kill(self, number):
        self.running[number].kill()
        self.running[number].wait()
        self.killed.add(str(self.running[number].pid))
        self.running[number] = self._start(number)


@pytest.fixture
def workers(url, tmp_path, monkeypatch):
    (tmp_path / "calls").mkdir()
    monkeypatch.setenv("CONVERGE_STORE", url)
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    started = Workers(tmp_path)
    yield started
    for process in started.running:
        process.terminate()
        process.wait()


def calls_of(user):
    path = os.path.join(os.environ["CALLS"], user)  # noqa: PTH118  # as the program does
    with open(path) as calls:  # noqa: PTH123
        return calls.read().split()


@pytest.mark.timeout(240)
async def test_no_call_is_billed_twice_and_only_those_under_way_are_missing(workers, tmp_path):
    shop = runpy.run_path(str(tmp_path / "one/shop.py"))
    answers = {user: [] for user in USERS}

    async def chat(user):
        for _ in range(TURNS):
            desk = shop["desk"].options(user=user, tenant="acme", session=user)
            answers[user] += map(int, (await desk.ask("Look.")).split())

    async def kill_four_times():
        for kills in range(4):
            while sum(map(len, answers.values())) < 25 * (kills + 1):  # noqa: ASYNC110  # of 160
                await asyncio.sleep(0.01)
            workers.kill(kills % 2)

    async with shop["app"]:
        await asyncio.gather(kill_four_times(), *map(chat, USERS))

    for row in await asyncio.to_thread(shop["app"].usage, by="user", tenant="acme"):
        served_by = calls_of(row["user"])
        billed = {number for number in range(len(served_by)) if row["input_tokens"] >> number & 1}
        assert len(billed) == row["requests"], row
        assert billed >= {*answers.pop(row["user"])}, row
        missing = [pid for number, pid in enumerate(served_by) if number not in billed]
        assert {*missing} <= workers.killed, row
        assert len(missing) == len({*missing}), "a chat has one call under way at a time"
    assert not answers


@pytest.mark.timeout(120)
async def test_a_tenants_budget_holds_across_processes(workers, tmp_path):
    shop = runpy.run_path(str(tmp_path / "one/shop.py"))
    budget = {"requests": 15, "per": "month", "of": "tenant"}
    async with shop["app"]:
        asks = [shop["desk"].options(user=user, tenant="acme", budget=budget).ask("Look.") for user in USERS]
        outcomes = await asyncio.gather(*asks, return_exceptions=True)
    assert sum(isinstance(outcome, TaskFailed) for outcome in outcomes) >= 13
    (row,) = await asyncio.to_thread(shop["app"].usage, tenant="acme")
    assert row["requests"] == 15
