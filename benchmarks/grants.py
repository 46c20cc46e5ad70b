"""What a grant costs: a model's turn with ten tool calls, with a grant and without, on SQLite.

    python benchmarks/grants.py [--rounds 60] [--before PYTHON] [--small]

A scripted model calls ten tools, one after the other, and then answers. The tools do nothing, so the figures are the
processor time of Converge alone, in all its threads. The grant has a user, an expiry, and two limits on each tool; the
second grant has a total on each tool too, which costs a write for each call. The sides take turns, and the figures are
medians after one round that is not counted.

With `--before`, turns without a grant also run in new processes of this Python and of one that has an earlier release.
The last line is JSON.
"""

import argparse
import asyncio
import logging
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
lazy from collections.abc import Iterator, Mapping, Sequence

from _figures import Figure, header, report, summary

from converge.app import App, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
lazy from converge.extensions.llm import ChatMessage

NAMES = [f"tool{number}" for number in range(10)]


def grant(**bounds: int) -> dict[str, Any]:
    """Return the options of a grant with these bounds on each tool."""
    return {"user": "ann", "expires": 3600, "may": {name: {"customer": "ann", "euros": bounds} for name in NAMES}}


SIDES = {"none": {}, "a grant": grant(max=50), "a grant with totals": grant(max=50, total=100)}


async def pay(customer: str, euros: int) -> str:
    """Pay a customer."""
    return f"{euros} to {customer}"


def model(messages: Sequence[ChatMessage]) -> Reply | str:
    """Call the next tool. After the last, answer with the number of those that have paid."""
    results = [message.content for message in messages if message.role == "tool"]
    if len(results) == len(NAMES):
        return f"paid {sum('5 to ann' in result for result in results)}"
    return Reply("", (ToolCall(str(len(results)), NAMES[len(results)], {"customer": "ann", "euros": 5}),))


async def milliseconds(sides: Mapping[str, dict[str, Any]], rounds: int) -> dict[str, float]:
    """Return the processor time of one turn with the options of each side."""
    taken: dict[str, list[float]] = {side: [] for side in sides}
    with tempfile.TemporaryDirectory() as folder:
        app = App(f"sqlite:{folder}/grants.db")
        app._file = Path(folder, "grants.py")  # so that the keys are there too
        tools = [tool(name=name)(pay) for name in NAMES]
        desk = app.add("desk", LLMAgent, ScriptedProvider(model), tools=tools, budget={"requests_per_minute": None})
        async with app.workers():
            for _ in range(rounds + 1):
                for side, options in sides.items():
                    began = time.process_time()
                    answer = await desk.options(**options).ask("Pay me.")
                    taken[side].append(1000 * (time.process_time() - began))
                    if answer != f"paid {len(NAMES)}":
                        raise RuntimeError(f"with {side}, the model answers {answer!r}")
    return {side: statistics.median(times[1:]) for side, times in taken.items()}


def measure(rounds: int, before: str | None) -> Iterator[Figure]:
    """Yield the cost of each grant over that of none, and the cost of none over that in the earlier release."""
    taken = asyncio.run(milliseconds(SIDES, rounds))
    plain = taken.pop("none")
    for side, cost in taken.items():
        yield Figure(f"a turn with {side} / without", cost, plain, cost / plain)
    if before is not None:
        runs = [[in_new_process(python, rounds) for python in (sys.executable, before)] for _ in range(5)]
        now, earlier = map(statistics.median, zip(*runs, strict=True))
        yield Figure("a turn without a grant / earlier release", now, earlier, now / earlier)


def in_new_process(python: str, rounds: int) -> float:
    """Return what a turn without a grant costs there."""
    return float(subprocess.check_output([python, __file__, "--rounds", str(rounds), "--only-without"]))


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--before", metavar="PYTHON", help="an interpreter that has an earlier release")
    parser.add_argument("--small", action="store_true", help="few rounds, to try the script")
    parser.add_argument("--only-without", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    rounds = 2 if options.small else options.rounds
    logging.disable(logging.WARNING)  # the first grant logs that a rollback is no longer possible
    if options.only_without:
        print(asyncio.run(milliseconds({"none": {}}, rounds))["none"])
        return 0
    load = os.getloadavg()[0]
    print(header("ms"))
    return summary("grants", report("grants", measure(rounds, options.before)), small=options.small, load=load)


if __name__ == "__main__":
    sys.exit(main())
