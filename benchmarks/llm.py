"""What an agent costs: calls and tokens for ten small jobs, and time for 50 chats.

    python benchmarks/llm.py [--only jobs|chats] [--rounds 5] [--url URL --model NAME]

Jobs: each library does the jobs of `_llm_jobs.py` through its own OpenAI client, against a perfect scripted model. The
ratios are of calls and tokens per finished job, to the best of the others. With `--url`, a real model on a local
server does the jobs, and the ratio is of the prompt tokens that it counts, to pydantic-ai's with native output.

Chats: 50 at once, streamed, each with one tool call, against a model that takes 0.5 s a call. Ours are sessions of an
app on SQLite. Medians of rounds in turn with pydantic-ai.
"""

import argparse
import asyncio
import json
import sys
import tempfile
import time
from functools import partial
lazy from collections.abc import Callable, Iterator
lazy from pathlib import Path

from _environments import environment, last_line_of, run_peer
from _figures import Figure, compare, header, report, summary
from _llm_jobs import CHAT, JOBS, MAX_CALLS, MAX_OUTPUT_TOKENS, Job, metered, score

from converge.app import App
from converge.coordination.task_manager import TaskManager
from converge.core.decisions import SendMessage
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.task import Task
from converge.core.tools import tool
from converge.extensions.llm import Budget, LLMAgent, OpenAIProvider
from converge.network.transport.local import LocalTransport, LocalTransportRegistry
from converge.runtime.loop import AgentRuntime

JOB_PEERS = {
    "pydantic-ai": ("pydantic-ai-slim", "pydantic_ai_jobs.py"),
    "pydantic-ai, native output": ("pydantic-ai-slim", "pydantic_ai_jobs.py", "native"),
    "openai-agents": ("openai-agents", "openai_agents_jobs.py"),
}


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
        costs = {"prompt tokens of a real model": meter.prompt_tokens}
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
    return [
        Figure(f"{what} per job / best peer", ours[what], theirs, ours[what] / theirs) for what, theirs in best.items()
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
        yield compare("50 chats / pydantic-ai", rounds, partial(our_chats, meter.url, 50), theirs)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", choices=["jobs", "chats"])
    parser.add_argument("--url", help="a local server with a real model, such as http://127.0.0.1:8080/v1")
    parser.add_argument("--model", default="local")
    arguments = parser.parse_args()
    shown = []
    if arguments.only in (None, "jobs"):
        costs = job_figures(arguments.url, arguments.model)
        print(header(""))
        shown += report("llm", costs)
    if arguments.only in (None, "chats"):
        print(header("s"))
        shown += report("llm", chat_figures(arguments.rounds))
    return summary("llm", shown)


if __name__ == "__main__":
    sys.exit(main())
