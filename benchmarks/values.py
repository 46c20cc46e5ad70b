"""The processor time and the bytes of storing a task's arguments and result, beside the previous release.

    python benchmarks/values.py [--seconds 35]

A round trip writes the arguments, calls a function that returns one of them, writes that result and reads it. No store
takes part. `write` is the time of `to_inputs` and `to_result`, and `read` that of `call` and `from_result`.
The bytes are those of the packed inputs and result together, so they hold an order twice.

A live process of each release is started as in `turns.py`, and the two take turns at short batches of round trips.
Two processes of one release differ by a few percent, so new pairs are started for `--seconds`. A ratio is the mean of
the pairs' medians, and is followed by its standard error.

The last line is JSON.
"""

import argparse
import json
import math
import os
import statistics
import sys
import time
from dataclasses import dataclass
from typing import Any, NamedTuple
lazy from collections.abc import Callable, Iterator
lazy from subprocess import Popen

from _figures import Figure, Measurement, header, report, summary
from pydantic import BaseModel, field_validator
from turns import PREVIOUS_RELEASE, RELEASE_FOLDER, check_release, install_previous_release, read_line, start_server

import converge.app
from converge.core.plain import pack

SECONDS_OF_BATCH = 0.002
BATCHES_OF_PAIR = 40


class Line(BaseModel):
    sku: str
    count: int


class Order(BaseModel):
    id: int
    customer: str
    total: float
    is_paid: bool
    lines: list[Line]
    note: str = ""


class ValidatedOrder(Order):
    @field_validator("customer")
    @classmethod
    def lower(cls, customer: str) -> str:
        return customer.lower()


@dataclass
class DataLine:
    sku: str
    count: int


@dataclass
class DataOrder:
    id: int
    customer: str
    total: float
    is_paid: bool
    lines: list[DataLine]
    note: str = ""


def echo_of(hint: object) -> Callable[..., object]:
    """Return a function that takes and returns a value of the type `hint`."""

    def echo(value: object) -> object:
        return value

    echo.__annotations__ = {"value": hint, "return": hint}
    return echo


def echo_first(customer: str, count: int, total: float) -> str:
    return customer


LINES = [{"sku": "tea", "count": 2}, {"sku": "cup", "count": 1}]
REQUIRED = {"id": 1042, "customer": "ann", "total": 31.5, "is_paid": True, "lines": LINES}
FIELDS = REQUIRED | {"note": "ring twice"}
KINDS = {
    "scalars": (echo_first, ("ann", 3, 31.5)),
    "nested dict": (echo_of(dict[str, Any]), (FIELDS,)),
    "model": (echo_of(Order), (Order(**FIELDS),)),
    "dataclass": (echo_of(DataOrder), (DataOrder(**FIELDS | {"lines": [DataLine(**line) for line in LINES]}),)),
    "model, one unset": (echo_of(Order), (Order(**REQUIRED),)),
    "model, a validator": (echo_of(ValidatedOrder), (ValidatedOrder(**FIELDS),)),
    "2,000 models": (echo_of(list[Line]), ([Line(sku="tea", count=number) for number in range(2_000)],)),
}


class Cost(NamedTuple):
    """What a round trip costs: µs of processor time to write and to read, and the bytes that it stores."""

    write: float
    read: float
    size: int

    @property
    def total(self) -> float:
        return self.write + self.read


def run_batch(typed: Any, arguments: tuple[object, ...], count: int) -> Cost:  # noqa: ANN401  # a private class
    """Make `count` round trips, half by half, because reading the clock costs as much as storing a scalar."""
    began = time.process_time()
    for _ in range(count):
        inputs = typed.to_inputs(arguments, {})
        result = typed.to_result(arguments[0])
    written = time.process_time()
    for _ in range(count):
        received = typed.call(inputs)
        returned = typed.from_result(result)
    read = time.process_time()
    assert received == returned == arguments[0], (received, returned)
    return Cost(1e6 * (written - began) / count, 1e6 * (read - written) / count, len(pack(inputs)) + len(pack(result)))


def serve_batches() -> None:
    """Print where Converge is. Then run a batch of the kind on each line of the input, and print its `Cost`."""
    batches = {}
    for kind, (function, arguments) in KINDS.items():
        typed = converge.app.App("memory:").task(function).typed
        run_batch(typed, arguments, 5)  # imports and caches
        count = math.ceil(1e6 * SECONDS_OF_BATCH / run_batch(typed, arguments, 5).total)
        batches[kind] = (typed, arguments, count)
    print(converge.app.__file__, flush=True)
    for line in sys.stdin:
        print(json.dumps(run_batch(*batches[line.strip()])), flush=True)


def measure_pair() -> dict[str, tuple[list[Cost], list[Cost]]]:
    """Return the batches of two new processes for each kind: those of this checkout, and of the previous release."""
    with (
        start_server(["--serve"], is_previous=False, script=__file__) as present,
        start_server(["--serve"], is_previous=True, script=__file__) as previous,
    ):
        check_release(present, is_previous=False)
        check_release(previous, is_previous=True)
        batches = {}
        for kind in KINDS:
            costs: dict[Popen[str], list[Cost]] = {present: [], previous: []}
            for number in range(BATCHES_OF_PAIR):
                for server in (present, previous) if number % 2 else (previous, present):
                    print(kind, file=server.stdin, flush=True)
                    costs[server].append(Cost(*json.loads(read_line(server))))
            batches[kind] = (costs[present], costs[previous])
    return batches


def median_cost(costs: list[Cost]) -> Cost:
    return Cost(*map(statistics.median, zip(*costs, strict=True)))


def compare_kind(kind: str, pairs: list[tuple[list[Cost], list[Cost]]]) -> Iterator[Figure | Measurement]:
    """Yield the results of one kind of value, from its batches in each pair of processes."""
    now = median_cost([cost for present, _ in pairs for cost in present])
    before = median_cost([cost for _, previous in pairs for cost in previous])
    ratios = [
        statistics.median(ours.total / theirs.total for ours, theirs in zip(*pair, strict=True)) for pair in pairs
    ]
    yield Figure(f"µs of a round trip, {kind} / the previous release", now.total, before.total, statistics.mean(ratios))
    if len(ratios) > 1:
        error = statistics.stdev(ratios) / math.sqrt(len(ratios))
        yield Measurement(f"standard error in percent, {kind}", 100 * error)
    yield Measurement(f"µs to write, {kind}", now.write)
    yield Measurement(f"µs to write, {kind}, the previous release", before.write)
    yield Measurement(f"µs to read, {kind}", now.read)
    yield Measurement(f"µs to read, {kind}, the previous release", before.read)
    yield Figure(f"bytes, {kind} / the previous release", now.size, before.size, now.size / before.size)


def measure(seconds: float) -> Iterator[Figure | Measurement]:
    """Start pairs of processes for `seconds`, and yield the results of each kind."""
    deadline = time.monotonic() + seconds
    pairs = [measure_pair()]
    while time.monotonic() < deadline:
        pairs.append(measure_pair())
    for kind in KINDS:
        yield from compare_kind(kind, [pair[kind] for pair in pairs])


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seconds", type=float, default=35, help="how long to measure")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve_batches()
        return 0
    if not RELEASE_FOLDER.exists():
        install_previous_release()
    load = os.getloadavg()[0]
    print(header(""))
    results = report("values", measure(options.seconds))
    return summary("values", results, release=PREVIOUS_RELEASE, load=load)


if __name__ == "__main__":
    sys.exit(main())
