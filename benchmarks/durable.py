"""What workflows cost under `converge run` on PostgreSQL, with every commit flushed to the disk.

    python benchmarks/durable.py [--only step,resume] [--rounds 1] [--full | --small]

step       1,000 steps in a row that take 200 bytes and wait for 1 ms, timed inside the task, in turn with DBOS
step_cpu   processor time of such steps, in turn with DBOS: that of the process which runs them, and the database's
workflow   processor time of 300 workflows at once, of three such steps each, in turn with DBOS. One process submits
           them, runs them and reads their results; its time and the database's are added
fan_out    processor time of a worker and the database for a workflow that gathers 10,000 subtasks, beside 50 workflows
           in a row that gather 200 each
resume     from the claim of a task with 10,000 or 1,000 recorded steps to its last line; no step may run again
replay     the rise of a new worker's peak memory when it resumes 10,000 steps, with results of 200 bytes or 10 kB
restarted  from the claim of a parked task to its next step, after 1,000 restarts or none; 25 times in each round
sleeping   memory (RSS) of the worker that put 100,000 tasks to sleep, and of one that starts afterwards
check      `converge check` on 10,000 open workflows of ten steps, as a whole command; its peak memory beside 1,000

Those are the sizes with `--full`; the default ones are smaller.
Times are medians, after one round that is not counted. The last line is JSON.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
lazy from collections.abc import Iterator

from _figures import Figure, Measurement, compare, header, report, summary
from _rig import Entrant, memory, minus, postgres

RESUMES = 25  # of one task: a single one takes a few milliseconds, and varies by more than a guard allows
NARROW = 200  # subtasks of one workflow


def start(ours: Entrant) -> list[int]:
    """Start a worker, and wait until it has done a task."""
    pid = ours.spawn([Path(sys.executable).with_name("converge"), "run", "with_converge_steps.py"])
    ours.call("steps", 1)
    return [pid]


def step(ours: Entrant, size: int, rounds: int) -> Iterator[Figure]:
    def cost(entrant: Entrant) -> float:
        return float(1000 * entrant.call("steps", size)["sec"] / size)

    start(ours)
    with Entrant("dbos_steps", ours.server) as dbos:
        yield compare("ms a step / DBOS", rounds, lambda: cost(ours), lambda: cost(dbos))


def metered_ms(entrant: Entrant, function: str, size: int, *, steps: int) -> float:
    """Return the processor time of the entrant and the database for each of `size`. They must run `steps` in all."""
    command = entrant.command(function, size)
    readings = []
    with subprocess.Popen(
        command, env=entrant.env, cwd=entrant.folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        for line in process.stdout or ():
            if line == "paused\n":
                readings.append(entrant.reading([process.pid]))
                print(file=process.stdin, flush=True)
    if process.returncode:
        raise RuntimeError(f"{entrant.name} exited with code {process.returncode}")
    before, after = readings
    used = minus(after, before)
    if used["calls"] != steps:
        raise RuntimeError(f"{entrant.name}: {used['calls']} of {steps} steps")
    return 1000 * (used["cpu"] + used["server"]) / size


def step_cpu(ours: Entrant, size: int, rounds: int) -> Iterator[Figure]:
    our_cost = partial(metered_ms, ours, "metered_steps", size, steps=size)
    with Entrant("dbos_steps", ours.server) as dbos:
        for title, function in (
            ("processor ms a step that awaits 1 ms / DBOS", "metered_steps"),
            ("processor ms a step / a plain step of DBOS that sleeps 1 ms", "metered_plain_steps"),
        ):
            their_cost = partial(metered_ms, dbos, function, size, steps=size)
            yield compare(title, rounds, our_cost, their_cost)


def workflow(ours: Entrant, size: int, rounds: int) -> Iterator[Figure]:
    def cost(entrant: Entrant) -> float:
        return metered_ms(entrant, "workflows", size, steps=3 * size)

    with Entrant("dbos_steps", ours.server) as dbos:
        title = "processor ms a workflow of 3 steps / DBOS"
        yield compare(title, rounds, lambda: cost(ours), lambda: cost(dbos))


def fan_out(ours: Entrant, size: int, rounds: int) -> Iterator[Figure]:
    def cost(width: int) -> float:
        before = ours.reading(worker)
        ours.call("fan_outs", size // width, width)
        used = minus(ours.reading(worker), before)
        if used["calls"] != size:
            raise RuntimeError(f"{used['calls']} of {size} subtasks")
        return 1000 * (used["cpu"] + used["server"]) / size

    worker = start(ours)
    title = f"processor time for a subtask, among {size:,} / among {NARROW}"
    yield compare(title, rounds, lambda: cost(size), lambda: cost(NARROW))


def resume(ours: Entrant, size: int, rounds: int) -> Iterator[Figure]:
    def cost(steps: int) -> float:
        before = ours.calls
        seconds: float = ours.call("resume", steps)
        if ours.calls - before != steps:
            raise RuntimeError(f"{steps} steps, {ours.calls - before} calls")
        return 1000 * seconds

    start(ours)
    title = "ms to resume, all steps / a tenth"
    yield compare(title, rounds, lambda: cost(size), lambda: cost(size // 10))


def replay(ours: Entrant, size: int, _rounds: int) -> Iterator[Figure]:
    for label, result_bytes in ("200 bytes", 200), ("10 kB", 10_000):
        start(ours)
        task_id = ours.call("park_fetcher", size, result_bytes)
        ours.stop()

        (worker,) = start(ours)
        calls = ours.calls
        before = peak_kb(worker)
        ours.call("finish_fetcher", task_id)
        if ours.calls != calls:
            raise RuntimeError(f"{ours.calls - calls} steps ran again")
        yield Figure(f"kB to resume a step with a result of {label}", 0, 0, (peak_kb(worker) - before) / size)
        ours.stop()


def peak_kb(pid: int) -> float:
    """Return the most memory (RSS) that a process has had."""
    status = Path(f"/proc/{pid}/status").read_text()
    kib = status.partition("VmHWM:")[2].split()[0]
    return int(kib) * 1.024


def restarted(ours: Entrant, size: int, rounds: int) -> Iterator[Figure]:
    def cost(restarts: int) -> float:
        before = ours.calls
        seconds: float = ours.call("resume_restarted", restarts, RESUMES)
        if ours.calls - before != restarts:
            raise RuntimeError(f"{restarts} restarts, {ours.calls - before} calls")
        return 1000 * seconds

    start(ours)
    title = "ms to resume, many restarts / none"
    yield compare(title, rounds, lambda: cost(size), lambda: cost(0))


def sleeping(ours: Entrant, size: int, _rounds: int) -> Iterator[Figure]:
    worker = start(ours)
    empty, before = memory(worker)[1], ours.calls
    ours.call("submit_sleepers", size)
    ours.wait(before + size, timeout=1800)
    if (asleep := ours.call("asleep")) != size:
        raise RuntimeError(f"{asleep} of {size} tasks are asleep")
    used = memory(worker)[1]
    ours.stop()
    for which, full in ("the same", used), ("a new", memory(start(ours))[1]):
        yield Figure(f"MB of {which} worker, many sleeping / none", full, empty, full / empty)


def check(ours: Entrant, size: int, rounds: int) -> Iterator[Figure | Measurement]:
    def add_workflows(count: int, total: int) -> None:
        start(ours)
        before = ours.calls
        ours.call("submit_waiting", count)
        ours.wait(before + 10 * count, timeout=1800)
        if (asleep := ours.call("asleep")) != total:
            raise RuntimeError(f"{asleep} of {total} workflows wait")
        ours.stop()
        ours.analyze()

    def cost(program: str, misfits: int, total: int) -> tuple[float, float]:
        """Return the seconds and the peak MB of the command's largest process."""
        seconds, peaks = zip(*[run(program, misfits, total) for _ in range(rounds + 1)][1:], strict=True)
        return statistics.median(seconds), max(peaks)

    def run(program: str, misfits: int, total: int) -> tuple[float, float]:
        command, began = [Path(sys.executable).with_name("converge"), "check", program], time.perf_counter()
        with subprocess.Popen(command, env=ours.env, cwd=ours.folder, stdout=subprocess.PIPE, text=True) as process:
            last_line = [*(process.stdout or ())][-1]
            usage = os.wait4(process.pid, 0)[2]
        if not last_line.startswith(f"{misfits:,} of {total:,} open workflows"):
            raise RuntimeError(last_line)
        return time.perf_counter() - began, usage.ru_maxrss / 1024

    source = (ours.folder / "with_converge_steps.py").read_text()
    (ours.folder / "renamed.py").write_text(source.replace('receive("go"', 'receive("proceed"'))
    add_workflows(few := size // 10, few)
    small_seconds, small_peak = cost("with_converge_steps.py", 0, few)
    add_workflows(size - few, size)
    seconds, peak = cost("with_converge_steps.py", 0, size)
    yield Measurement("s to check all workflows, if they fit", seconds)
    yield Figure("ms to check one more workflow", 0, 0, 1000 * (seconds - small_seconds) / (size - few))
    misfit_seconds, _ = cost("renamed.py", size, size)
    yield Figure("s to check, if none fits / if all do", misfit_seconds, seconds, misfit_seconds / seconds)
    yield Figure("MB to check, all workflows / a tenth", peak, small_peak, peak / small_peak)


def main() -> int:
    parts = {  # the sizes: full, default and small
        "step": (step, 1000, 500, 200),
        "step_cpu": (step_cpu, 1000, 500, 200),
        "workflow": (workflow, 300, 300, 50),
        "fan_out": (fan_out, 10_000, 10_000, 10_000),  # a smaller one would hide what grows
        "resume": (resume, 10_000, 2000, 1000),
        "replay": (replay, 10_000, 2000, 1000),
        "restarted": (restarted, 1000, 300, 100),
        "sleeping": (sleeping, 100_000, 10_000, 2000),
        "check": (check, 10_000, 2000, 500),
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", default=",".join(parts))
    parser.add_argument("--rounds", type=int, default=1)
    sizes = parser.add_mutually_exclusive_group()
    sizes.add_argument("--full", action="store_true", help="the large sizes of README.md")
    sizes.add_argument("--small", action="store_true", help="small sizes, to try the script")
    options = parser.parse_args()
    if unknown := {*options.only.split(",")} - {*parts}:
        parser.error(f"unknown: {', '.join(unknown)}")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    figures, load = [], os.getloadavg()[0]
    print(header(""))
    with postgres() as server:
        for name in options.only.split(","):
            part, full, size, small = parts[name]
            if options.full:
                size = full
            elif options.small:
                size = small
            with Entrant("converge_steps", server) as ours:
                figures += report("durable", part(ours, size, options.rounds))
    return summary("durable", figures, full=options.full, small=options.small, load=load)


if __name__ == "__main__":
    sys.exit(main())
