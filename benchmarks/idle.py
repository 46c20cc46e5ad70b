"""Count what an idle `converge run` asks of PostgreSQL, directly and behind PgBouncer in transaction mode.

    python benchmarks/idle.py [--previous ../release-0.8] [--seconds 20] [--rounds 5]

One worker has a task function. Another also has agents: one in a pool, and an `LLMAgent` whose tool needs approval.
Each has its own database, and all are counted at the same time, after 25 s of quiet. GB are those of the answers.

Then another process submits a task every 3 s, and waits for its first item. That figure is a median. It has a guard
only beside `--previous`; use `--rounds 21` then, since single delays vary widely behind a pooler.

Linux only. Without `pgbouncer`, it prints SKIPPED for the pooler. The last line is JSON.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple
lazy from collections.abc import Iterator

from _figures import Figure, Measurement, header, report, summary
from _link import Link
from _rig import Entrant, free_port, postgres, sources, wait_for_port
lazy from local_postgres import LocalPostgres

PGBOUNCER = shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")
SETTLE_SEC = 25  # for its first 20 s, a run also looks for other runs
QUIET_SEC = 3  # by then a worker behind a pooler has reached its longest pause
START_TIMEOUT_SEC = 180
MONTH_SEC = 30 * 86_400


class Setup(NamedTuple):
    """How a worker reaches its database, and what it runs."""

    route: str
    has_agents: bool = False
    checkout: Path | None = None  # of the previous release

    def __str__(self) -> str:
        return self.route + (", with agents" if self.has_agents else "") + (", previous" if self.checkout else "")


@contextmanager
def pooler(server: LocalPostgres, program: str) -> Iterator[int]:
    """Run PgBouncer for all databases of `server`, and yield its port."""
    port = free_port()
    (server.folder / "pool.ini").write_text(
        f"[databases]\n* = host=127.0.0.1 port={server.port} user=postgres\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
        "auth_type = any\npool_mode = transaction\n"
    )
    with subprocess.Popen([program, "-q", "pool.ini"], **server._how) as process:  # it does not run as root either
        try:
            wait_for_port(port, [process])
            yield port
        finally:
            process.kill()


class Worker:
    """A `converge run` on a new database, whose connections to `port` are counted. It lasts as long as `stack`."""

    def __init__(self, setup: Setup, server: LocalPostgres, port: int, stack: ExitStack) -> None:
        self._entrant = stack.enter_context(Entrant("converge_idle", server, agents=int(setup.has_agents)))
        self.link = Link(self._entrant.store.replace(f":{server.port}/", f":{port}/"), stack)
        self._entrant.env["CONVERGE_STORE"] = self.link.url
        if setup.checkout:
            self._entrant.env["PYTHONPATH"] = os.pathsep.join(map(str, sources(setup.checkout)))
        self._entrant.spawn([sys.executable, "-m", "converge.cli", "run", "with_converge_idle.py"])
        stack.callback(self._entrant.stop)  # while the link is still open

    def wait_until_running(self) -> None:
        deadline = time.monotonic() + START_TIMEOUT_SEC
        while ": running" not in self._entrant.log.read_text():
            self.require_alive()
            if time.monotonic() > deadline:
                raise RuntimeError(f"a worker did not start: {self._entrant.log.read_text()[-1500:]}")
            time.sleep(0.1)

    def require_alive(self) -> None:
        if any(process.poll() is not None for process in self._entrant.running):
            raise RuntimeError(f"a worker has ended: {self._entrant.log.read_text()[-1500:]}")

    def first_item_ms(self, rounds: int) -> float:
        return 1000 * float(median(self._entrant.call("first_items", rounds, QUIET_SEC)))


def count_traffic(workers: dict[Setup, Worker], seconds: float) -> Iterator[Figure | Measurement]:
    time.sleep(SETTLE_SEC)
    began_at = time.monotonic()
    before = {setup: (worker.link.requests(), worker.link.traffic()) for setup, worker in workers.items()}
    time.sleep(seconds)
    after = {setup: (worker.link.requests(), worker.link.traffic()) for setup, worker in workers.items()}
    passed_sec = time.monotonic() - began_at

    for setup, worker in workers.items():
        worker.require_alive()
        (old_requests, old_traffic), (requests, traffic) = before[setup], after[setup]
        counts = {
            f"{setup}: requests a second": (requests - old_requests) / passed_sec,
            f"{setup}: GB a month": traffic.since(old_traffic).kb / 1e6 * MONTH_SEC / passed_sec,
        }
        for name, count in counts.items():
            yield Measurement(name, count) if setup.checkout else Figure(name, 0, 0, count)


def time_first_items(workers: dict[Setup, Worker], rounds: int) -> Iterator[Figure | Measurement]:
    with ThreadPoolExecutor(len(workers)) as threads:
        calls = {setup: threads.submit(worker.first_item_ms, rounds) for setup, worker in workers.items()}
    delays = {setup: call.result() for setup, call in calls.items()}
    for setup, ms in delays.items():
        yield Measurement(f"{setup}: ms to the first item after quiet", ms)
    for setup, previous_ms in delays.items():
        if setup.checkout:
            ms = delays[Setup(setup.route)]
            yield Figure(f"{setup.route}: ms to the first item, beyond previous", ms, previous_ms, ms - previous_ms)


def measure(options: argparse.Namespace) -> Iterator[Figure | Measurement]:
    with ExitStack() as stack:
        server = stack.enter_context(postgres())
        ports = {"direct": server.port}
        if PGBOUNCER:
            ports["pooler"] = stack.enter_context(pooler(server, PGBOUNCER))
        else:
            print("SKIPPED: the figures behind a pooler need pgbouncer", flush=True)

        setups = [Setup(route, has_agents) for route in ports for has_agents in (False, True)]
        if options.previous:
            setups += [Setup(route, checkout=options.previous) for route in ports]
        workers = {setup: Worker(setup, server, ports[setup.route], stack) for setup in setups}
        for worker in workers.values():
            worker.wait_until_running()

        yield from count_traffic(workers, options.seconds)
        without_agents = {setup: worker for setup, worker in workers.items() if not setup.has_agents}
        yield from time_first_items(without_agents, options.rounds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--previous", type=Path, help="a checkout that is measured too; the guards are for 0.8")
    parser.add_argument("--seconds", type=float, default=20, help="how long to count")
    parser.add_argument("--rounds", type=int, default=5, help="how many first items to wait for")
    options = parser.parse_args()
    if options.seconds <= 0 or options.rounds < 1:
        parser.error("--seconds must be above 0, and --rounds at least 1")
    if options.previous and not sources(options.previous):
        parser.error(f"{options.previous} is not a checkout of Converge: it has no converge-*/src")
    print(header("ms"))
    return summary("idle", report("idle", measure(options)))


if __name__ == "__main__":
    sys.exit(main())
