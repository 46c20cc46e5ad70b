"""What the benchmarks share: figures, their limits in `limits.toml`, two sides measured in turn, and the report."""

import json
import statistics
import sys
import time
import tomllib
from pathlib import Path
from typing import Literal, NamedTuple
lazy from collections.abc import Callable, Iterable

__all__ = ["Figure", "Measurement", "compare", "compare_numbered", "each", "header", "report", "summary"]

LIMITS = Path(__file__).with_name("limits.toml")
_NAME_WIDTH = 68


class Figure(NamedTuple):
    """A result that has a line in `limits.toml`, under its `name`.

    The limits apply to `ratio`, which is `ours` over `theirs`, or a number of its own. A side of 0 is not shown.
    """

    name: str
    ours: float
    theirs: float
    ratio: float


class Measurement(NamedTuple):
    """A result that is only shown. It has no line in `limits.toml`, and cannot fail a run."""

    name: str
    value: float


class Limit(NamedTuple):
    """A line of `limits.toml`."""

    better: Literal["higher", "lower"]
    today: float
    guard: float
    goal: float | None = None

    def reaches(self, ratio: float, bound: float) -> bool:
        """Return whether `ratio` is at least as good as `bound`."""
        return ratio >= bound if self.better == "higher" else ratio <= bound


def read_limits(benchmark: str) -> dict[str, Limit]:
    """Return the section `benchmark` of `limits.toml`, by the names of its figures."""
    section = tomllib.loads(LIMITS.read_text(encoding="utf-8")).get(benchmark, {})
    return {name: Limit(**fields) for name, fields in section.items()}


def compare(name: str, rounds: int, ours: Callable[[], float], theirs: Callable[[], float]) -> Figure:
    """Measure both sides in turn, and return the medians of the rounds. One round before them is not counted."""
    return _medians(name, [(ours(), theirs()) for _ in range(rounds + 1)][1:])


def each(operations: int, act: Callable[[int], object], start: int) -> float:
    """Microseconds of one `act`, which is given numbers that go on from `start`."""
    begin = time.perf_counter()
    for number in range(start, start + operations):
        act(number)
    return (time.perf_counter() - begin) / operations * 1e6


def compare_numbered(
    name: str, rounds: int, operations: int, ours: Callable[[int], object], theirs: Callable[[int], object]
) -> Figure:
    """As `compare`, of so many calls with numbers that go on from round to round; the sides take turns at being first.

    In microseconds a call.
    """
    taken = []
    for number in range(rounds + 1):
        start = number * operations
        first, second = (each(operations, act, start) for act in ((ours, theirs) if number % 2 else (theirs, ours)))
        taken.append((first, second) if number % 2 else (second, first))
    return _medians(name, taken[1:])


def _medians(name: str, pairs: list[tuple[float, float]]) -> Figure:
    ours, theirs = (statistics.median(side) for side in zip(*pairs, strict=True))
    return Figure(name, ours, theirs, statistics.median(our / their for our, their in pairs))


def header(unit: str) -> str:
    """The line above the figures."""
    return f"{'case':{_NAME_WIDTH}}{f'ours {unit}':>11}{f'theirs {unit}':>11}{'ratio':>9}{'guard':>9}{'goal':>9}"


def report(benchmark: str, results: Iterable[Figure | Measurement]) -> list[Figure | Measurement]:
    """Print each result as soon as it is there, beside its limits in the section `benchmark`. Return all results."""
    limits = read_limits(benchmark)
    shown = []
    for result in results:
        if isinstance(result, Figure):
            print(_line(result, limits.get(result.name)), flush=True)
        else:
            print(f"{result.name:{_NAME_WIDTH}}{result.value:11.2f}", flush=True)
        shown.append(result)
    return shown


def _line(figure: Figure, limit: Limit | None) -> str:
    sides = "".join(f"{side:11.2f}" if side else " " * 11 for side in (figure.ours, figure.theirs))
    line = f"{figure.name:{_NAME_WIDTH}}{sides}{_rounded(figure.ratio):9g}"
    if limit is None:
        return f"{line}  NO LIMIT"
    sign = "≥" if limit.better == "higher" else "≤"
    line += "".join(f"{sign} {bound:g}".rjust(9) for bound in (limit.guard, limit.goal) if bound is not None)
    if not limit.reaches(figure.ratio, limit.guard):
        return f"{line}  WORSE"
    if limit.goal is not None and not limit.reaches(figure.ratio, limit.goal):
        return f"{line}  goal missed"
    return line


def summary(benchmark: str, results: Iterable[Figure | Measurement], /, **details: object) -> int:
    """Print the results and `details` as a line of JSON, and return the exit code.

    That is 1 if a figure breaks its guard or has no line in the section `benchmark` of `limits.toml`, and else 0.
    """
    limits = read_limits(benchmark)
    ratios = {}
    measurements = {}
    problems = []
    for result in results:
        if isinstance(result, Measurement):
            measurements[result.name] = _rounded(result.value)
            continue
        ratio = ratios[result.name] = _rounded(result.ratio)
        limit = limits.get(result.name)
        if limit is None:
            line = f'{json.dumps(result.name)} = {{ better = "higher" or "lower", today = {ratio:g}, guard = ... }}'
            problems.append(f"a figure has no limit; add this line to [{benchmark}] in {LIMITS.name}: {line}")
        elif not limit.reaches(result.ratio, limit.guard):
            problems.append(f"WORSE: {result.name} is {ratio:g}; it was {limit.today:g}, its guard is {limit.guard:g}")
    sys.stdout.flush()  # so that the JSON is the last line, also if both streams go to one file
    for problem in problems:
        print(problem, file=sys.stderr, flush=True)
    if measurements:
        details["measurements"] = measurements
    print(json.dumps({"benchmark": benchmark, "python": sys.version.partition(" ")[0], "ratios": ratios, **details}))
    return 1 if problems else 0


def _rounded(value: float) -> float:
    """Return `value` with three significant digits."""
    return float(f"{value:.3g}")
