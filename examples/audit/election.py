"""How the members of a pool agree on the modules that need attention first: rankings, and a seat by seat vote."""

from collections import Counter
from typing import Any
lazy from collections.abc import Callable, Iterable, Mapping, Sequence

from attrs import frozen

__all__ = ["LENSES", "Resolve", "Result", "Seat", "elect", "rank"]

type Result = Mapping[str, Any]
"""The metrics of one module, as `analysis.analyse` returns them."""

type Resolve = Callable[[Mapping[str, str]], str | None]
"""Takes the votes (member → path) and returns the winning path, or None if there is no winner."""

LENSES: dict[str, Callable[[Result], tuple[int, ...]]] = {
    "complexity": lambda result: (result["complexity"], _worst(result)),
    "hotspot": lambda result: (_worst(result), result["complexity"]),
    "length": lambda result: (_longest(result), result["lines"]),
    "size": lambda result: (result["lines"], result["size"]),
}
"""The ranking criteria, by name. The higher the value, the more attention the module needs.

`complexity` is the whole module's, `hotspot` that of its most complex function, `length` that of its longest function,
and `size` the lines of the file.
"""


@frozen
class Seat:
    """One elected module: how many rounds it took, and each member's vote (member → path) in the last one."""

    module: str
    rounds: int
    votes: dict[str, str]


def rank(results: Iterable[Result], lens: str, limit: int) -> list[str]:
    """Return the paths of the top `limit` modules by `lens`. Ties are ordered by path.

    Files that do not parse have no metrics, so they rank last with any lens. Raises `ValueError` for an unknown lens or
    a negative limit.
    """
    if lens not in LENSES:
        raise ValueError(f"there is no lens {lens!r}; choose one of {', '.join(sorted(LENSES))}")
    if limit < 0:
        raise ValueError(f"the limit is {limit}; give 0 or more")
    figures = LENSES[lens]
    by_path = sorted(results, key=lambda result: str(result["path"]))
    ranked = sorted(by_path, key=lambda result: (result["error"] is None, *figures(result)), reverse=True)
    return [result["path"] for result in ranked[:limit]]


def elect(ballots: Mapping[str, Sequence[str]], seats: int, resolve: Resolve) -> list[Seat]:
    """Return the modules elected from `ballots` (member → paths, best first), one seat at a time.

    For each seat a member votes for the first module on its ballot that is still in the running, and `resolve`, the
    governance of the pool, is shown the votes. If it decides, the seat is taken. If it returns None, the module with
    the fewest votes is eliminated for this seat and the votes are recounted (instant-runoff voting), until it decides
    or a single module is left. Ties are broken by the Borda count over the whole ballots (of m candidates the first on
    a ballot gets m points, the next m - 1, one that is not on it none); the lower is eliminated, or if still tied, the
    one whose path sorts last.

    A member whose ballot is exhausted has no vote. With fewer candidates than seats every candidate is elected. Raises
    `ValueError` if `seats` is negative or `resolve` picks a module without votes.
    """
    if seats < 0:
        raise ValueError(f"the number of seats is {seats}; give 0 or more")
    ballots = {member: list(dict.fromkeys(ballots[member])) for member in sorted(ballots)}
    points = _borda(ballots)
    elected: list[Seat] = []
    for _ in range(min(seats, len(points))):
        taken = {seat.module for seat in elected}
        elected.append(_fill_seat(ballots, points.keys() - taken, points, resolve))
    return elected


def _fill_seat(
    ballots: Mapping[str, Sequence[str]], running: set[str], points: Mapping[str, int], resolve: Resolve
) -> Seat:
    rounds = 0
    while True:
        rounds += 1
        votes = _votes(ballots, running)
        module = _decide(votes, resolve)
        if module is not None:
            return Seat(module, rounds, votes)
        # eliminating modules without votes would transfer none, so drop them all in this round
        counts = Counter(votes.values())
        running = set(counts) - {_last(counts, points)}


def _votes(ballots: Mapping[str, Sequence[str]], running: set[str]) -> dict[str, str]:
    """Return each member's vote; a member whose ballot has no module in the running is left out."""
    firsts = {member: next((path for path in ballot if path in running), None) for member, ballot in ballots.items()}
    return {member: path for member, path in firsts.items() if path is not None}


def _decide(votes: Mapping[str, str], resolve: Resolve) -> str | None:
    """Return what `resolve` decides, or the only module that is voted for."""
    options = set(votes.values())
    module = resolve(votes)
    if module is None and len(options) == 1:
        return options.pop()
    if module is not None and module not in options:
        raise ValueError(f"the governance chose {module!r}, which nobody votes for; it may choose a vote or None")
    return module


def _last(counts: Mapping[str, int], points: Mapping[str, int]) -> str:
    """Return the module to eliminate: the fewest votes, then the fewest points, then the path that sorts last."""
    fewest = min((count, points[path]) for path, count in counts.items())
    return max(path for path, count in counts.items() if (count, points[path]) == fewest)


def _borda(ballots: Mapping[str, Sequence[str]]) -> dict[str, int]:
    points: Counter[str] = Counter()
    candidates = {path for ballot in ballots.values() for path in ballot}
    for ballot in ballots.values():
        for place, path in enumerate(ballot):
            points[path] += len(candidates) - place
    return dict(points)


def _worst(result: Result) -> int:
    return result["worst"]["complexity"] if result["worst"] else 0


def _longest(result: Result) -> int:
    return result["longest"]["length"] if result["longest"] else 0
