"""How the cost of `@app.task` + `converge run` on PostgreSQL grows. Needs psutil and `ss`.

    python benchmarks/growth.py [--only workers,backlog] [--processes 2,4] [--million]

Figures are counts and processor time, for each task unless the name says otherwise; only `*_wall_sec` is wall time.
A busy machine still changes how many tasks share a commit. `requests` counts TCP segments sent. The last line is JSON.

workers    1 to 8 processes drain a full queue      trickle    the same, with one task every 50 ms
backlog    tasks of ANOTHER function are waiting     payload    200 bytes to 100 kB of input
bystander  a web process that awaits nothing, while others submit and do tasks
"""

import argparse
import os
import re
import socket
import sys
import time
from functools import partial
from urllib.request import ProxyHandler, build_opener
lazy from collections.abc import Callable, Iterator, Sequence

from _figures import Figure, header, report, summary
from _rig import Entrant, cpu, memory, minus, postgres, show
from latency import numbers
lazy from _rig import Measures, Table

type NewEntrant = Callable[..., Entrant]
type Columns = Iterator[tuple[int | str, Measures]]


def settle(entrant: Entrant, pids: list[int]) -> None:
    """Wait until the processes have done a task and calmed down."""
    calls = entrant.calls
    entrant.call("submit_each", 1)
    entrant.wait(calls + 1)
    for _ in range(30):
        before = cpu(pids)
        time.sleep(0.5)
        if cpu(pids) - before < 0.06:
            break


def reading(entrant: Entrant, pids: list[int]) -> Measures:
    return entrant.sockets(pids) | entrant.reading(pids)


def work(entrant: Entrant, count: int, processes: int = 1, pause: float = 0) -> Measures:
    """The cost of `count` tasks. That of the server includes submitting them."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    entrant.flags = ["--http", address]
    pids = entrant.start(processes)
    settle(entrant, pids)
    before = reading(entrant, pids)
    if pause:
        entrant.call("submit_each", count, pause)
    else:
        with entrant.frozen(pids):
            entrant.call("submit_bulk", "coro", count)
    entrant.wait(before["calls"] + count)
    time.sleep(0.3)  # the last results
    after = reading(entrant, pids)
    used = minus(after, before)
    return {
        "workers_cpu_ms": 1000 * used["cpu"] / count,
        "server_cpu_ms": 1000 * used["server"] / count,
        "lost_claims": lost_claims(address, processes) / count,
        "requests": used["requests"] / count,
        "received_by_each_process_kb": used["received"] / count / processes / 1000,
        "sent_kb": used["sent"] / count / 1000,
        "wal_kb": used["wal"] / count / 1000,
        "total_memory_mb": memory(pids)[0],
        "total_connections": after["connections"],
    }


def lost_claims(address: str, processes: int) -> float:
    time.sleep(2.5 if processes > 1 else 0)  # until all have passed on their metrics
    with build_opener(ProxyHandler({})).open(f"http://{address}/metrics", timeout=30) as answer:
        return sum(map(float, re.findall(r'tasks_events_total\{.*event="contended".*\} (\S+)', answer.read().decode())))


def workers(new: NewEntrant, sizes: Sequence[int]) -> Columns:
    for processes in sizes:
        with new() as entrant:
            yield processes, work(entrant, 4000, processes)


def trickle(new: NewEntrant, sizes: Sequence[int]) -> Columns:
    for processes in sizes:
        with new() as entrant:
            yield processes, work(entrant, 100, processes, pause=0.05)


def payload(new: NewEntrant) -> Columns:
    for size, count in (200, 2000), (10_000, 2000), (100_000, 500):
        with new(bytes=size) as entrant:
            yield size, work(entrant, count)


def backlog(new: NewEntrant, *, million: bool = False) -> Columns:
    with new() as entrant:
        stored = 0
        for size in [0, 10_000, 100_000] + [1_000_000] * million:
            entrant.call("backlog", size - stored, timeout=1800)
            entrant.call("submit_each", 1)
            stored, calls, began = size, entrant.calls, time.monotonic()
            pids = entrant.start()
            entrant.wait(calls + 1, timeout=600)
            found = {"first_task_wall_sec": time.monotonic() - began, "first_task_cpu_sec": cpu(pids)}
            found |= {"worker_rss_mb": memory(pids)[1], "worker_received_mb": entrant.sockets(pids)["received"] / 1e6}
            web = entrant.call("web", timeout=600)
            found |= {"web_first_call_wall_sec": web["sec"], "web_first_call_cpu_sec": web["cpu"]}
            yield size, found | {"web_peak_rss_mb": web["mb"]}
            entrant.stop()


def bystander(new: NewEntrant) -> Columns:
    for size, count in (200, 4000), (100_000, 1000):
        with new(bytes=size) as entrant:
            entrant.start()
            web = [entrant.spawn(entrant.command("web", 600))]
            entrant.wait(1)
            time.sleep(0.5)
            before = reading(entrant, web)
            entrant.call("submit_bulk", "coro", count)
            entrant.wait(1 + count)
            time.sleep(0.5)
            used = minus(reading(entrant, web), before)
            found = {"cpu_ms": 1000 * used["cpu"] / count, "received_kb": used["received"] / count / 1000}
            yield f"{size} bytes", found | {"total_rss_mb": memory(web)[1]}


def ratios(results: dict[str, Table]) -> Iterator[Figure]:
    """The ratios of the parts that ran."""

    def ratio(title: str, ours: float, base: float) -> Figure:
        return Figure(title, ours, base, ours / base)

    if eight := results.get("workers", {}).get("8"):
        one = results["workers"]["1"]
        yield ratio("worker processor ms a task, 8 processes / 1", eight["workers_cpu_ms"], one["workers_cpu_ms"])
    if eight := results.get("trickle", {}).get("8"):
        one = results["trickle"]["1"]
        yield ratio("worker processor ms a lone task, 8 processes / 1", eight["workers_cpu_ms"], one["workers_cpu_ms"])
    if small := results.get("payload", {}).get("200"):
        yield Figure("kB of write-ahead log for a task of 200 bytes", 0, 0, small["wal_kb"])
    for size in 100_000, 1_000_000:
        if full := results.get("backlog", {}).get(str(size)):
            empty = results["backlog"]["0"]
            for process, row in ("worker", "worker_rss_mb"), ("web process", "web_peak_rss_mb"):
                yield ratio(f"MB of a {process}, {size:,} waiting / none", full[row], empty[row])
    if large := results.get("payload", {}).get("100000"):
        yield ratio("kB that a worker receives / a 100 kB input", large["received_by_each_process_kb"], 100)
    if large := results.get("bystander", {}).get("100000 bytes"):
        # It must receive no inputs, but the kernel counts notices and polls too.
        yield ratio("kB that a bystander receives / a 100 kB input", large["received_kb"], 100)


def main() -> int:
    parts: dict[str, Callable[..., Columns]] = {
        part.__name__: part for part in (workers, trickle, backlog, bystander, payload)
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", default=",".join(parts))
    parser.add_argument("--processes", type=numbers, default=[], help="numbers of workers, besides 1 and 8")
    parser.add_argument("--million", action="store_true", help="also a backlog of a million: takes minutes")
    options = parser.parse_args()
    if unknown := {*options.only.split(",")} - {*parts}:
        parser.error(f"unknown: {', '.join(unknown)}")
    sizes = sorted({1, 8, *options.processes})
    parts["workers"] = partial(workers, sizes=sizes)
    parts["trickle"] = partial(trickle, sizes=sizes)
    parts["backlog"] = partial(backlog, million=options.million)
    results: dict[str, Table] = {}
    errors: dict[str, str] = {}
    load = os.getloadavg()[0]
    with postgres() as server:
        for name in options.only.split(","):
            results[name] = {}
            try:
                for column, found in parts[name](partial(Entrant, "converge", server)):
                    results[name][str(column)] = {row: round(value, 4) for row, value in found.items()}
            except Exception as error:  # noqa: BLE001  # the other parts still run
                errors[name] = str(error)
                print(f"{name} failed: {error}", file=sys.stderr)
            show(name, results[name])
    print(f"\n{header('')}")
    code = summary("growth", report("growth", ratios(results)), results=results, errors=errors, load=load)
    return 1 if errors else code


if __name__ == "__main__":
    sys.exit(main())
