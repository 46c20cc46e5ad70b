"""What a vote of 1,000 members costs beside one of 100, through `app.pool`, in memory and on SQLite.

    python benchmarks/votes.py [--rounds 5] [--small]

Each member is a `Member` whose `vote` returns at once, and all run in the process of the caller. The time is from the
call of `ballot` to its result. Times are medians, after one round that is not counted. The last line is JSON.
"""

import argparse
import asyncio
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path

from _figures import Figure, header, report, summary

from converge.app import App, Member


class Keen(Member):
    """Votes for the first option."""

    async def vote(self, question: str, options: list[str]) -> str:
        """Return the first option."""
        return options[0]


async def milliseconds(kind: str, members: int, rounds: int) -> float:
    """Return what one vote takes in a new pool."""
    with tempfile.TemporaryDirectory() as folder:
        app = App("memory" if kind == "memory" else f"sqlite:{folder}/votes.db")
        app._file = Path(folder, "votes.py")  # so that the keys are there too
        board, taken = app.pool("board", governance="democratic"), []
        for number in range(members):
            board.add(app.add(f"member{number}", Keen))
        async with app.workers():
            for _ in range(rounds + 1):
                began = time.perf_counter()
                ballot = await board.ballot("Release?", ["yes", "no"], timeout=300)
                taken.append(1000 * (time.perf_counter() - began))
                if len(ballot.votes) != members:
                    raise RuntimeError(f"{len(ballot.votes)} of {members} members have voted")
    return statistics.median(taken[1:])


def measure(kind: str, members: int, rounds: int) -> Figure:
    """Return the cost of a vote of so many members, over that of a tenth of them."""
    few, many = (asyncio.run(milliseconds(kind, count, rounds)) for count in (members // 10, members))
    return Figure(f"a vote, {kind}: all members / a tenth", many, few, many / few)


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--small", action="store_true", help="small sizes, to try the script")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    members, load = 50 if options.small else 1000, os.getloadavg()[0]
    print(header("ms"))
    figures = report("votes", (measure(kind, members, options.rounds) for kind in ("memory", "sqlite")))
    return summary("votes", figures, small=options.small, load=load)


if __name__ == "__main__":
    sys.exit(main())
