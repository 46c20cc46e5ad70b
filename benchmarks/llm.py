"""What an agent costs: calls and tokens for ten small jobs, and time for a decision with one tool call.

    python benchmarks/llm.py [--only jobs|chats|time] [--rounds 5] [--runs 300] [--url URL --model NAME]

Jobs: each library does the jobs of `_llm_jobs.py` through its own OpenAI client, against a perfect scripted model. The
bar is no more calls and tokens per finished job than the best of the others. With `--url`, a real model on a local
server does the jobs, and the bar is 1.25 times the prompt tokens that it counts for pydantic-ai's native output.

Chats: 50 at once, streamed, each with one tool call, against a model that takes 0.5 s a call. Ours are sessions of an
app on SQLite. The bar is 1.2 times pydantic-ai's time.

Time, with a model that answers at once. A run is:
a user's message → the model calls the tool `multiply` → its result goes back → the model answers. Ours is
`LLMAgent`, twice: with nothing but the executor that calls its tool, which is what the others do; and in an
`AgentRuntime`, which besides carries a message in and the answer out, signed. The others are pydantic-ai and
openai-agents on models of their own kind that answer at once, each in an environment of its own under `.bench`. Each
is measured by the clock on the wall, and again by the CPU time of its process, all threads included, which other work
on the machine disturbs less. The ratio is how many times as fast ours is, and the bar is to be faster. Medians of
rounds in turn.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import logging
import subprocess
import sys
import tempfile
import time
from functools import partial
from typing import TYPE_CHECKING

from _environments import environment, last_line_of, run_peer
from _figures import Figure, compare, header, report, summary
from _llm_jobs import CHAT, JOBS, MAX_CALLS, MAX_OUTPUT_TOKENS, Job, metered, score

from converge.app import App
from converge.coordination.task_manager import TaskManager
from converge.core.decisions import SendMessage
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.task import Task
from converge.core.tools import ToolRegistry, tool
from converge.extensions.llm import Budget, LLMAgent, MemoryWindow, OpenAIProvider, Reply, ScriptedProvider, ToolCall
from converge.network.network import AgentNetwork
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.runtime.executor import StandardExecutor
from converge.runtime.loop import AgentRuntime

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from converge.extensions.llm.chat import ChatMessage

PEERS = {"pydantic-ai-slim": "pydantic_ai_decisions.py", "openai-agents": "openai_agents_decisions.py"}
JOB_PEERS = {
    "pydantic-ai": ("pydantic-ai-slim", "pydantic_ai_jobs.py"),
    "pydantic-ai, native output": ("pydantic-ai-slim", "pydantic_ai_jobs.py", "native"),
    "openai-agents": ("openai-agents", "openai_agents_jobs.py"),
}
CLOCKS = {"wall": time.perf_counter, "CPU": time.process_time}


@tool
async def multiply(a: int, b: int) -> int:
    """Multiply two numbers."""
    return a * b


def at_once() -> ScriptedProvider:
    """A model that calls the tool for a message, and then answers."""
    numbers = itertools.count()

    def reply(messages: Sequence[ChatMessage]) -> Reply:
        number, result_of = next(numbers), messages[-1].tool_call_id or ""
        if not result_of.startswith("multiply"):
            call = ToolCall(f"multiply{number}", "multiply", {"a": 6, "b": 7}, '{"a": 6, "b": 7}')
            return Reply("", (call,), finish="tool_calls")
        return Reply("It is 42.")

    return ScriptedProvider(reply)


def agent() -> LLMAgent:
    budget = Budget(requests_per_minute=None, calls_in_a_row=None)
    words, memory = "You are good with numbers.", MemoryWindow(messages=2)
    return LLMAgent(Identity.generate(), at_once(), words, tools=[multiply], budget=budget, memory=memory)


async def alone(runs: int, clock: Callable[[], float]) -> float:
    """Microseconds a run by `clock`, without a runtime: `decide` twice, and the executor for the tool."""
    boss = Identity.generate()
    clerk = agent()
    registry = ToolRegistry()
    registry.register(multiply)
    network = AgentNetwork(LocalTransport(clerk.id, LocalTransportRegistry()))
    executor = StandardExecutor(clerk.id, network, tool_registry=registry)
    messages = itertools.cycle(  # two, because the agent ignores a repeat of the message that it is answering
        [Message(recipient=clerk.id, payload={"text": "What is 6 times 7?"}).sign(boss) for _ in range(2)]
    )

    async def run() -> None:
        clerk.outcomes = ()
        clerk.outcomes = tuple(await executor.execute(await clerk.decide([next(messages)], [])))
        assert clerk.outcomes[0].value == 42, clerk.outcomes
        (answer,) = await clerk.decide([], [])
        assert isinstance(answer, SendMessage), answer

    for _ in range(20):
        await run()
    begin = clock()
    for _ in range(runs):
        await run()
    return (clock() - begin) / runs * 1e6


async def in_a_runtime(runs: int, clock: Callable[[], float]) -> float:
    """Microseconds by `clock` from a signed message to the signed answer."""
    boss, registry = Identity.generate(), LocalTransportRegistry()
    clerk = agent()
    mail = LocalTransport(boss.fingerprint, registry)
    await mail.start()
    async with AgentRuntime(clerk, LocalTransport(clerk.id, registry)):

        async def run() -> None:
            await mail.send(Message(recipient=clerk.id, payload={"text": "What is 6 times 7?"}).sign(boss))
            answer = await mail.receive_verified(timeout=30)
            assert answer is not None

        for _ in range(20):
            await run()
        begin = clock()
        for _ in range(runs):
            await run()
        taken = (clock() - begin) / runs * 1e6
    await mail.stop()
    return taken


def beside(peer: str, python: Path, clock: str, rounds: int, runs: int) -> Iterator[Figure]:
    """Both of ours against one of the others."""

    def theirs() -> float:
        return run_peer(python, PEERS[peer], str(runs), clock)

    yield compare(
        f"{clock}, agent and executor / {peer}", 1.0, rounds, lambda: asyncio.run(alone(runs, CLOCKS[clock])), theirs
    )
    yield compare(
        f"{clock}, in a runtime, signed / {peer}", 1.0, rounds,
        lambda: asyncio.run(in_a_runtime(runs, CLOCKS[clock])), theirs,
    )  # fmt: skip


def figures(rounds: int, runs: int) -> Iterator[Figure]:
    for peer in PEERS:
        python = environment(peer)
        if python is None:
            print(f"SKIPPED {peer}: it cannot be installed here", flush=True)
            continue
        try:
            for clock in CLOCKS:
                yield from beside(peer, python, clock, rounds, runs)
        except (subprocess.SubprocessError, ValueError) as error:
            print(f"SKIPPED {peer}: {str(error)[:200]}", flush=True)


async def do_job(job: Job, url: str, model: str, *, native_calls: bool) -> object:
    """The result of a job, or the model's reason for declining it. Raises if it ends in any other way."""
    provider = OpenAIProvider("none", model, base_url=url)
    worker = LLMAgent(
        Identity.generate(),
        provider,
        job.system,
        tools=[tool(function) for function in job.tools],
        result=job.result,
        budget=Budget(calls_in_a_row=MAX_CALLS),
        temperature=0.0,
        max_output_tokens=MAX_OUTPUT_TOKENS,
        native_calls=native_calls,
    )
    tasks = TaskManager()
    try:
        if not job.fields:
            message = Message(recipient=worker.id, payload={"text": job.objective}).sign(Identity.generate())
            (answer,) = await worker.decide([message], [])
            assert isinstance(answer, SendMessage), answer
            return answer.message.payload
        async with AgentRuntime(worker, LocalTransport(worker.id, LocalTransportRegistry()), task_manager=tasks):
            task = await tasks.wait_async(tasks.submit(Task(objective=job.objective, inputs=job.inputs)), 300)
    finally:
        await provider.aclose()
    if task.error is not None and not task.error.startswith("the model cannot do it"):
        raise RuntimeError(task.error)
    return task.error or task.result


def our_jobs(model: str, url: str, *, native_calls: bool = True) -> dict[str, list[str]]:
    return score(lambda job: asyncio.run(do_job(job, url, model, native_calls=native_calls)))


def their_jobs(python: Path, script: str, arguments: list[str], url: str) -> dict[str, list[str]]:
    return dict(json.loads(last_line_of(python, script, url, *arguments, timeout=900)))


def job_costs(name: str, do_jobs: Callable[[str], dict[str, list[str]]], real_url: str | None) -> dict[str, float]:
    """Print a library's totals, and return its costs per finished job."""
    with metered(real_url) as meter:
        names = do_jobs(meter.url)
    wrong = ", ".join(job.name for job in JOBS if job.name not in names["right"])
    totals = len(names["finished"]), len(names["right"]), meter.calls, meter.prompt_tokens, meter.schema_tokens
    print(f"{name:32}{''.join(f'{total:9}' for total in totals)}  {wrong}", flush=True)
    if real_url is None and wrong:
        raise SystemExit(f"{name} fails with a perfect model: {wrong}")
    costs = {"calls": meter.calls, "prompt tokens, schemas included,": meter.prompt_tokens + meter.schema_tokens}
    if real_url is not None:
        costs = {"prompt tokens": meter.prompt_tokens}
    return {what: total / max(len(names["finished"]), 1) for what, total in costs.items()}


def job_figures(real_url: str | None, model: str) -> list[Figure]:
    print(f"{'ten jobs':32} finished    right    calls   prompt   schema  wrong")
    ours = job_costs("converge", partial(our_jobs, model), real_url)
    job_costs("converge, native_calls=False", partial(our_jobs, model, native_calls=False), real_url)
    others = []
    for name, (peer, script, *options) in JOB_PEERS.items():
        if real_url is not None and not options:
            continue
        if (python := environment(peer)) is None:
            print(f"SKIPPED {name}: it cannot be installed here", flush=True)
        else:
            others.append(job_costs(name, partial(their_jobs, python, script, [model, *options]), real_url))
    best = {what: min(costs[what] for costs in others) for what in ours if others}
    bar = 1.0 if real_url is None else 1.25
    return [
        Figure(f"{what} per job / best peer", ours[what], theirs, ours[what] / theirs, bar, at_most=True)
        for what, theirs in best.items()
    ]


def our_chats(url: str, count: int) -> float:
    with tempfile.TemporaryDirectory() as folder:
        app, provider = (
            App(f"sqlite:{folder}/chats.db"),
            OpenAIProvider("none", "m", base_url=url, max_concurrent=count),
        )
        desk = app.add("desk", LLMAgent, provider, tools=[*map(tool, CHAT.tools)], concurrency=count)

        async def chats() -> float:
            await desk.ask(CHAT.objective)
            begin = time.perf_counter()
            answers = await asyncio.gather(*(desk.options(session=str(n)).ask(CHAT.objective) for n in range(count)))
            seconds = time.perf_counter() - begin
            assert answers == [CHAT.answer] * count, answers
            await provider.aclose()
            return seconds

        with app.tasks.store:
            return app.run(chats())


def chat_figures(rounds: int) -> Iterator[Figure]:
    if (python := environment("pydantic-ai-slim")) is None:
        print("SKIPPED chats: pydantic-ai cannot be installed here", flush=True)
        return
    with metered(None, delay_sec=0.5) as meter:
        theirs = partial(run_peer, python, "pydantic_ai_chats.py", meter.url, "50")
        yield compare("50 chats / pydantic-ai", 1.2, rounds, partial(our_chats, meter.url, 50), theirs, at_most=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--runs", type=int, default=300)
    parser.add_argument("--only", choices=["jobs", "chats", "time"])
    parser.add_argument("--url", help="a local server with a real model, such as http://127.0.0.1:8080/v1")
    parser.add_argument("--model", default="local")
    arguments = parser.parse_args()
    shown: list[Figure] = []
    if arguments.only in (None, "jobs"):
        costs = job_figures(arguments.url, arguments.model)
        print(header(""))
        shown += report("llm", costs)
    if arguments.only in (None, "chats"):
        print(header("s"))
        shown += report("llm", chat_figures(arguments.rounds))
    if arguments.only in (None, "time"):
        logging.disable(logging.WARNING)  # its short memory is trimmed at each message
        print(header("µs"))
        shown += report("llm", figures(arguments.rounds, arguments.runs))
    return summary("llm", shown)


if __name__ == "__main__":
    sys.exit(main())
