"""What a task of 1,000 rounds costs with `long_tasks=True`, and what a short chat pays for the rules of long tasks.

    python benchmarks/long_tasks.py [--only long,chat] [--before PYTHON] [--small]

long  A worker on SQLite asks a model on loopback through OpenAI's SDK, with a context of 128,000 tokens. In five rounds
      the model reads three files of 8 kB together, runs tests that fail, edits, runs them again, and logs. Every 50th
      round reads a log of 1 MB, and every 100th takes a screenshot of 250 kB. Ten rounds before the end, the worker
      gets kill -9. The processor time of a round is the mean of the first tenth of the task, and of the last
chat  Turns of ten tool calls without the option, in two live processes that take turns: one of this Python, and one of
      `--before`, which has the previous release. It also compares all that the two models are sent

The last line is JSON. It needs Linux.
"""

import argparse
import asyncio
import hashlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from itertools import takewhile
from pathlib import Path
from typing import Any, NamedTuple
lazy from collections.abc import Iterator

from _figures import Figure, header, report, summary
from grants import NAMES, model, pay

from converge.app import App, tool
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw, Seen

PARTS = ("long", "chat")
ROUNDS_AFTER_KILL = 10
TURNS_AT_ONCE = 5
PROGRAM = '''
import logging, random, sys
from converge.app import App, tool
from converge.extensions.llm import LLMAgent, OpenAIProvider

logging.disable(logging.WARNING)
app = App("sqlite:long.db")
edited = set()

@tool(read_only=True)
async def read(path: str) -> str:
    """Read a file."""
    return f"a line of {path}\\n".rjust(40) * (25_000 if path.endswith(".log") else 200)

@tool(read_only=True)
async def screenshot(module: int) -> bytes:
    """Show a page."""
    return b"\\x89PNG\\r\\n\\x1a\\n" + random.Random(module).randbytes(250_000)

@tool
async def run_tests(module: int) -> str:
    """Run the tests."""
    if module not in edited:
        raise AssertionError("1 test has failed")
    return "a test has passed\\n" * 60

@tool
async def edit(module: int, text: str) -> str:
    """Change a module."""
    edited.add(module)
    return "changed"

@tool
async def log(module: int) -> str:
    """Add to the changelog."""
    return "added"

model = OpenAIProvider(model="gpt-4o", base_url=sys.argv[1], api_key="none")
tools = [read, screenshot, run_tests, edit, log]
coder = app.add("coder", LLMAgent, model, tools=tools, long_tasks=True, budget={"requests_per_minute": None})

async def main():
    assert await coder.options(key="the job", budget={"money": 1000}).ask("Move all modules.") == "Done."

app.run(main())
'''


class Sample(NamedTuple):
    """A request, and the state of the worker that has sent it."""

    pid: int
    cpu_sec: float
    peak_mb: float
    size: int
    cached_size: int


def calls_of_round(number: int) -> list[tuple[str, dict[str, Any]]]:
    """Return what the model calls in the round with this number, from 0."""
    module, stage = divmod(number, 5)
    plan: list[list[tuple[str, dict[str, Any]]]] = [
        [("read", {"path": f"{module}/{name}.py"}) for name in ("api", "views", "tests")],
        [("run_tests", {"module": module})],
        [("edit", {"module": module, "text": "x = new_api(y)\n" * 40})],
        [("run_tests", {"module": module})],
        [("log", {"module": module})],
    ]
    wanted = plan[stage]
    if number % 50 == 25:
        wanted.append(("read", {"path": f"{module}.log"}))
    if number % 100 == 70:
        wanted.append(("screenshot", {"module": module}))
    return wanted


class Vendor(LoopbackServer):
    """The model. It measures `worker` at each request, and kills it once."""

    worker: subprocess.Popen[bytes]

    def __init__(self, rounds: int) -> None:
        super().__init__()
        self.rounds = rounds
        self.samples: list[Sample] = []
        self._number = 0
        self._has_killed = False
        self._last_parts: list[str] = []

    def respond(self, seen: Seen) -> Raw | None:
        """Answer with the next round, or with a summary."""
        self._measure(seen.body)
        if self._number == self.rounds - ROUNDS_AFTER_KILL and not self._has_killed:
            self._has_killed = True
            self.worker.kill()
            return None
        text = ""
        calls: list[tuple[str, str, dict[str, Any]]] = []
        if "Write a summary" in str(seen.body["messages"][-1]):
            text = "Many modules are moved. " * 100
        elif self._number == self.rounds:
            text = "Done."
        else:
            calls = [(f"c{self._number}x{place}", *call) for place, call in enumerate(calls_of_round(self._number))]
            self._number += 1
        reply = Completion("gpt-4o", text, tuple(calls), "tool_calls" if calls else "stop", 50_000, 100)
        return Raw(b"".join(events(reply.chunks())), "text/event-stream")

    def _measure(self, body: dict[str, Any]) -> None:
        process = Path(f"/proc/{self.worker.pid}")
        user_ticks, system_ticks = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
        cpu_sec = (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")
        peak_kb = int((process / "status").read_text().partition("VmHWM:")[2].split()[0])

        parts = [json.dumps(part) for part in (body["tools"], *body["messages"])]
        sizes = [4_400 if "data:image/" in part else len(part) for part in parts]  # an image takes 1,100 tokens
        same = takewhile(lambda pair: pair[0] == pair[1], zip(parts, self._last_parts, strict=False))
        cached_size = sum(sizes[: len([*same])])
        self._last_parts = parts
        self.samples.append(Sample(self.worker.pid, cpu_sec, peak_kb * 1024 / 1e6, sum(sizes), cached_size))


def measure_long(rounds: int) -> Iterator[Figure]:
    """Yield the figures of one long task."""
    with tempfile.TemporaryDirectory() as folder, Vendor(rounds) as vendor:
        Path(folder, "long.py").write_text(PROGRAM)
        for _ in range(2):
            vendor.worker = subprocess.Popen([sys.executable, "long.py", f"{vendor.root}/v1"], cwd=folder)
            vendor.worker.wait()
    if vendor.worker.returncode:
        raise RuntimeError(f"the second worker has ended with {vendor.worker.returncode}")

    samples = vendor.samples
    first_worker = [sample for sample in samples if sample.pid == samples[0].pid]
    tenth = len(first_worker) // 10
    early = 1000 * (first_worker[1 + tenth].cpu_sec - first_worker[1].cpu_sec) / tenth  # the first call imports
    late = 1000 * (first_worker[-1].cpu_sec - first_worker[-1 - tenth].cpu_sec) / tenth
    resuming = samples[len(first_worker)].cpu_sec - samples[0].cpu_sec
    cached = sum(sample.cached_size for sample in samples) / sum(sample.size for sample in samples)
    yield Figure("share of the input that begins like the request before", 0, 0, cached)
    yield Figure("ms of a late round / an early one", late, early, late / early)
    yield Figure("processor seconds to resume, beyond a start", 0, 0, resuming)
    yield Figure("MB of a worker at its peak", 0, 0, max(sample.peak_mb for sample in samples))


async def serve_turns() -> None:
    """For each line of the input, answer some turns. Print their processor time, and a digest of their requests."""
    provider = ScriptedProvider(model)
    with tempfile.TemporaryDirectory() as folder:
        app = App(f"sqlite:{folder}/chat.db")
        app._file = Path(folder, "chat.py")  # so that the keys are there too
        tools = [tool(name=name)(pay) for name in NAMES]
        desk = app.add("desk", LLMAgent, provider, tools=tools, budget={"requests_per_minute": None})
        async with app.workers():
            while session := (await asyncio.to_thread(sys.stdin.readline)).strip():
                began = time.process_time()
                for _ in range(TURNS_AT_ONCE):
                    await desk.options(session=session).ask("Pay me.")
                taken = time.process_time() - began
                print(
                    1000 * taken / TURNS_AT_ONCE, hashlib.sha256(repr(provider.asked).encode()).hexdigest(), flush=True
                )
                provider.asked.clear()


def measure_chat(before: str, batches: int) -> Iterator[Figure]:
    """Yield the cost of a turn over that in the earlier release, and the share of batches with the same requests."""
    taken: list[list[float]] = [[], []]
    digests: list[list[str]] = [[], []]
    for _ in range(5):  # two processes of one release differ by a few percent
        commands = ([python, __file__, "--serve-turns"] for python in (sys.executable, before))
        sides = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for command in commands]
        for number in range(batches + 1):
            for side in (0, 1) if number % 2 else (1, 0):
                milliseconds, digest = answer_batch(sides[side], f"session {number}")
                digests[side].append(digest)
                taken[side] += [milliseconds] if number else []  # the first batch imports
        for process in sides:
            process.communicate(b"\n")
    ratio = statistics.median(now / earlier for now, earlier in zip(*taken, strict=True))
    now, earlier = map(statistics.median, taken)
    yield Figure("ms of a short turn / the earlier release", now, earlier, ratio)
    same = statistics.mean(ours == theirs for ours, theirs in zip(*digests, strict=True))
    yield Figure("share of its requests that are the same", 0, 0, same)


def answer_batch(process: subprocess.Popen[bytes], session: str) -> tuple[float, str]:
    """Return what a process of `serve_turns` prints for the turns of this session."""
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(f"{session}\n".encode())
    process.stdin.flush()
    milliseconds, digest = process.stdout.readline().decode().split()
    return float(milliseconds), digest


def measure(parts: set[str], before: str | None, *, is_small: bool) -> Iterator[Figure]:
    """Yield the figures of these parts."""
    if "long" in parts:
        yield from measure_long(100 if is_small else 1_000)
    if "chat" in parts and before is not None:
        yield from measure_chat(before, 1 if is_small else 30)
    elif "chat" in parts:
        print("the part `chat` needs --before")


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", default=",".join(PARTS), help=f"some of {','.join(PARTS)}")
    parser.add_argument("--before", metavar="PYTHON", help="an interpreter that has the previous release")
    parser.add_argument("--small", action="store_true", help="small sizes, to try the script")
    parser.add_argument("--serve-turns", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    parts = {*options.only.split(",")}
    if unknown := parts - {*PARTS}:
        parser.error(f"unknown: {', '.join(unknown)}")
    if options.serve_turns:
        asyncio.run(serve_turns())
        return 0
    load = os.getloadavg()[0]
    print(header(""))
    figures = report("long_tasks", measure(parts, options.before, is_small=options.small))
    return summary("long_tasks", figures, small=options.small, load=load)


if __name__ == "__main__":
    sys.exit(main())
