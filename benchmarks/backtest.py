"""What `converge backtest` costs as its tasks grow, and what its records cost a turn in production. On SQLite.

    python benchmarks/backtest.py [--only tasks,chat,turn,cost,bytes] [--before PYTHON] [--tasks 300] [--small]

tasks  the whole command on `--tasks` and on a tenth: its peak memory and its time. Half are workflows of three steps,
       and half are turns with a tool call. The prompt has changed, so a scripted model is asked for each turn
chat   how many turns the command runs for a chat of 50 turns. Each is tried once, and rebuilt at most once
turn   processor time of a turn with ten tool calls, with the digests that only backtests read and without, in turn.
       The model and the tools do nothing. The long turn has a history of 200 messages of 500 bytes
cost   processor time and Python calls of a turn in a chat of 60 turns, beside the Python `--before`, which has the
       previous release. The agent has a function of instructions, a check and a tool. A process of each release
       answers five turns at a time, in turn; the figure is the median ratio of such pairs
bytes  the keys and values that a chat of 200 turns stores, beside `--before`: with three windows, and two lengths

The last line is JSON. It needs Linux or macOS.
"""

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from itertools import count as count_from
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch
lazy from collections.abc import Iterator, Sequence

from _figures import Figure, header, report, summary
from grants import NAMES, model, pay

from converge.app import App, tool
from converge.core.plain import repack
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
lazy from converge.extensions.llm import ChatMessage

PARTS = ("tasks", "chat", "turn", "cost", "bytes")
TURNS_AT_ONCE = 5
TURNS_IN_CHAT = 60
WINDOWS = {"default": {}, "short": {"messages": 10}, "no": {"messages": 100_000, "bytes": 8_000_000}}
OPENING_HOUR = 9
PROGRAM = '''
import asyncio, os, sys
from converge.app import App, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

app = App("sqlite:shop.db")

@app.step
async def charge(order: int, part: int) -> str:
    return "receipt"

@app.workflow
async def bill(order: int) -> list[str]:
    return [await charge(order, part) for part in range(3)]

@tool
async def refund(euros: int) -> str:
    """Pay back."""
    return "paid"

def reply(messages):
    return "Done." if messages[-1].role == "tool" else Reply("", (ToolCall("1", "refund", {"euros": 5}),))

class Desk(LLMAgent):
    async def work(self, task):
        print("a turn", file=sys.stderr)
        return await super().work(task)

prompt = os.environ.get("PROMPT", "Help.")
options = {"tools": [refund], "concurrency": 50, "budget": {"requests_per_minute": None}}
desk = app.add("desk", Desk, ScriptedProvider(reply), prompt, **options)

async def main(kind, count):
    if kind == "chat":
        for number in range(count):
            await desk.options(session="ann").ask(f"Question {number}")
    else:
        await bill.submit_many(range(count // 2))
        await asyncio.gather(*(desk.ask(f"Question {number}") for number in range(count // 2)))

if __name__ == "__main__":
    app.run(main(sys.argv[1], int(sys.argv[2])))
'''


class Cost(NamedTuple):
    """Of one backtest."""

    seconds: float
    peak_memory: int
    turns: int


def record(folder: str, kind: str, count: int) -> None:
    """Run the program for real."""
    Path(folder, "shop.py").write_text(PROGRAM)
    subprocess.run([sys.executable, "shop.py", kind, str(count)], cwd=folder, check=True, capture_output=True)


def backtest(folder: str, count: int) -> Cost:
    """Try the `count` latest tasks with another prompt. Raises unless all are the same."""
    command = [sys.executable, "-m", "converge.cli", "backtest", "shop.py", "--limit", str(count)]
    command += ["--budget", '{"requests": 100000}']
    with tempfile.TemporaryFile("w+") as output:
        began = time.perf_counter()
        process = subprocess.Popen(
            command, cwd=folder, env=os.environ | {"PROMPT": "Be kind."}, stdout=output, stderr=output
        )
        _, _, usage = os.wait4(process.pid, 0)  # which, unlike `wait`, gives the memory of this one process
        seconds = time.perf_counter() - began
        process.poll()
        output.seek(0)
        printed = output.read()
    if f"{count:,} the same." not in printed:
        raise RuntimeError(f"the backtest has printed: {printed[-1000:]}")
    return Cost(seconds, usage.ru_maxrss, printed.count("a turn"))


def measure_tasks(count: int) -> Iterator[Figure]:
    """Yield the memory and the time for `count` tasks over those for a tenth of them."""
    with tempfile.TemporaryDirectory() as few_folder, tempfile.TemporaryDirectory() as many_folder:
        record(few_folder, "tasks", count // 10)
        record(many_folder, "tasks", count)
        few = backtest(few_folder, count // 10)
        many = backtest(many_folder, count)
    growth = many.peak_memory / few.peak_memory
    yield Figure("peak memory, all tasks / a tenth", many.peak_memory / 1000, few.peak_memory / 1000, growth)
    yield Figure("seconds, all tasks / a tenth", many.seconds, few.seconds, many.seconds / few.seconds)


def measure_chat(turns: int) -> Iterator[Figure]:
    """Yield how often a turn is run. Without a cache of histories, that would grow with the length of the chat."""
    with tempfile.TemporaryDirectory() as folder:
        record(folder, "chat", turns)
        cost = backtest(folder, turns)
    yield Figure("runs of a turn / turns of the chat", cost.turns, turns, cost.turns / turns)


def without_digests() -> ExitStack:
    """Return a block in which a turn computes and stores nothing for backtests."""
    stack = ExitStack()
    stack.enter_context(patch("converge.app._workflows.attempt.replay.fields_for_backtests", lambda *_: {}))
    stack.enter_context(patch("converge.extensions.llm._agent.model.digest_of", lambda *_: ""))
    return stack


async def measure_turn(name: str, history: list[dict[str, str]], rounds: int) -> Figure:
    """Return the processor time of a turn with the digests over that without."""
    taken: dict[bool, list[float]] = {True: [], False: []}
    with tempfile.TemporaryDirectory() as folder:
        app = App(f"sqlite:{folder}/turns.db")
        app._file = Path(folder, "turns.py")  # so that the keys are there too
        tools = [tool(name=tool_name)(pay) for tool_name in NAMES]
        limits = {"budget": {"requests_per_minute": None}, "memory": {"messages": 200, "bytes": 200_000}}
        desk = app.add("desk", LLMAgent, ScriptedProvider(model), tools=tools, **limits)
        async with app.workers():
            for number in range(rounds + 1):
                for has_digests in (True, False) if number % 2 else (False, True):
                    with ExitStack() if has_digests else without_digests():
                        began = time.process_time()
                        await desk.options(history=history).ask("Pay me.")
                        taken[has_digests].append(1000 * (time.process_time() - began))
    ours = taken[True][1:]
    theirs = taken[False][1:]
    ratio = statistics.median(with_them / without for with_them, without in zip(ours, theirs, strict=True))
    title = f"ms of a {name} turn / without digests"
    return Figure(title, statistics.median(ours), statistics.median(theirs), ratio)


def instructions() -> str:
    """Return the instructions for one turn."""
    return f"Help the customer. We open at {OPENING_HOUR}."


def check_answer(text: str) -> str:
    """Return an answer without what customers must not read."""
    return text.replace("password", "********")


@tool
async def refund(euros: int) -> str:
    """Pay back."""
    return f"paid {euros}"


def refund_and_echo(messages: Sequence[ChatMessage]) -> Reply | str:
    """Call the tool, and then answer in as many words as the question has."""
    if messages[-1].role == "tool":
        return messages[-3].content.upper()
    return Reply("", (ToolCall("1", "refund", {"euros": 5}),))


async def serve_turns(window: str, *, counts_calls: bool) -> None:
    """Answer turns for each line `SESSION TURNS LENGTH` of the input. The previous release runs this too.

    It prints the milliseconds or the Python calls of a turn. At the end of the input, it prints the stored bytes.
    """
    calls = count_from()
    if counts_calls:

        def count_call(_frame: object, event: str, _argument: object) -> None:
            if event == "call":
                next(calls)

        threading.setprofile(count_call)
        sys.setprofile(count_call)

    def used() -> float:
        return next(calls) if counts_calls else 1000 * time.process_time()

    provider = ScriptedProvider(refund_and_echo)
    numbers = count_from()
    with tempfile.TemporaryDirectory() as folder:
        app = App(f"sqlite:{folder}/chat.db")
        app._file = Path(folder, "chat.py")  # so that the keys are there too
        options = {"tools": [refund], "budget": {"requests_per_minute": None}, "memory": WINDOWS[window]}
        options |= {"check_answer": check_answer, "max_prompt_bytes": 10_000_000}
        desk = app.add("desk", LLMAgent, provider, instructions, **options)
        async with app.workers():
            while line := await asyncio.to_thread(sys.stdin.readline):
                session, turns, length = line.split()
                began = used()
                for _ in range(int(turns)):
                    await desk.options(session=session).ask(f"{next(numbers)} ".ljust(int(length), "x"))
                    provider.asked.clear()
                print((used() - began) / int(turns), flush=True)
            store = app.tasks.store
            records = {key: store.get(key) for key in store.list()}
            print(len(repack(records)))


class Server:
    """A process of `serve_turns`."""

    def __init__(self, python: str, *options: str) -> None:
        command = [python, __file__, "--serve-turns", *options]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        self._process = subprocess.Popen(command, text=True, **pipes)

    def answer(self, session: str, turns: int, length: int = 100) -> float:
        """Return what a turn has cost."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(session, turns, length, file=self._process.stdin, flush=True)
        if not (printed := self._process.stdout.readline()):
            raise RuntimeError(f"this command has failed: {self._process.args}")
        return float(printed)

    def end(self) -> int:
        """Return the stored bytes."""
        return int(self._process.communicate()[0])


def measure_cost(before: str, processes: int, chats: int) -> Iterator[Figure]:
    """Yield the processor time and the calls of a turn over those in the previous release."""
    pythons = (sys.executable, before)
    taken: list[list[float]] = [[], []]
    for _ in range(processes):  # two processes of one release differ by a few percent
        servers = [Server(python, "default") for python in pythons]
        for server in servers:
            server.answer("imports", TURNS_AT_ONCE)
        for number in range(chats * TURNS_IN_CHAT // TURNS_AT_ONCE):
            session = f"chat-{number * TURNS_AT_ONCE // TURNS_IN_CHAT}"
            for side in (0, 1) if number % 2 else (1, 0):
                taken[side].append(servers[side].answer(session, TURNS_AT_ONCE))
        for server in servers:
            server.end()
    ratio = statistics.median(now / earlier for now, earlier in zip(*taken, strict=True))
    now, earlier = map(statistics.median, taken)
    yield Figure("ms of a turn / the previous release", now, earlier, ratio)

    calls = []
    for python in pythons:
        server = Server(python, "default", "--count-calls")
        server.answer("imports", TURNS_AT_ONCE)
        calls.append(server.answer("chat", TURNS_IN_CHAT))
        server.end()
    yield Figure("Python calls of a turn / the previous release", *calls, calls[0] / calls[1])


def measure_bytes(before: str, turns: int) -> Iterator[Figure]:
    """Yield the bytes that a chat stores over those in the previous release."""
    for window in WINDOWS:
        for length in (20, 2_000):
            stored = []
            for python in (sys.executable, before):
                server = Server(python, window)
                server.answer("chat", turns, length)
                stored.append(server.end() / 1000)
            title = f"kB of a chat, turns of {length:,} bytes, {window} window / before"
            yield Figure(title, *stored, stored[0] / stored[1])


def measure(parts: set[str], before: str | None, tasks: int, *, is_small: bool) -> Iterator[Figure]:
    """Yield the figures of these parts."""
    if "tasks" in parts:
        yield from measure_tasks(40 if is_small else tasks)
    if "chat" in parts:
        yield from measure_chat(5 if is_small else 50)
    if "turn" in parts:
        rounds = 2 if is_small else 150
        history = [{"role": role, "content": "words" * 100} for role in ("user", "assistant") * 100]
        yield asyncio.run(measure_turn("short", [], rounds))
        yield asyncio.run(measure_turn("long", history, rounds))
    if before is None:
        for part in sorted(parts & {"cost", "bytes"}):
            print(f"the part `{part}` needs --before")
        return
    if "cost" in parts:
        yield from measure_cost(before, 1, 1) if is_small else measure_cost(before, 6, 2)
    if "bytes" in parts:
        yield from measure_bytes(before, 10 if is_small else 200)


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", default=",".join(PARTS), help=f"some of {','.join(PARTS)}")
    parser.add_argument("--tasks", type=int, default=300, help="a multiple of 20")
    parser.add_argument("--small", action="store_true", help="small sizes, to try the script")
    parser.add_argument("--before", metavar="PYTHON", help="an interpreter that has the previous release")
    parser.add_argument("--serve-turns", metavar="WINDOW", help=argparse.SUPPRESS)
    parser.add_argument("--count-calls", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve_turns:
        asyncio.run(serve_turns(options.serve_turns, counts_calls=options.count_calls))
        return 0
    parts = {*options.only.split(",")}
    if unknown := parts - {*PARTS}:
        parser.error(f"unknown: {', '.join(unknown)}")
    if options.tasks < 20 or options.tasks % 20:
        parser.error("--tasks must be a positive multiple of 20")
    load = os.getloadavg()[0]
    print(header(""))
    figures = report("backtest", measure(parts, options.before, options.tasks, is_small=options.small))
    return summary("backtest", figures, tasks=options.tasks, small=options.small, load=load)


if __name__ == "__main__":
    sys.exit(main())
