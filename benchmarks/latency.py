"""Tasks a second when PostgreSQL is far away: N workers, and N callers that submit one task at a time. Needs `ss`.

    python benchmarks/latency.py [--only converge,dbos] [--sizes 1,8] [--delay 20] [--no-standby]

A proxy on the loopback interface adds `--delay` ms to each round trip. Each commit also waits that long for a real
synchronous standby, as in a database that spans two zones. With a short delay, processors run out first.

per_sec      tasks started in a second; `ideal_per_sec` is one round trip and one commit for each submit
*_requests   TCP segments sent for each task
locked_out   sessions that wait for another's lock, on average; 0 if writers do not take turns

The guards are for the default sizes and delay, with the standby; otherwise the ratios are only shown.
The last line is JSON.
"""

import argparse
import copy
import os
import shutil
import socket
import statistics
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from queue import SimpleQueue
lazy from collections.abc import Callable, Iterator

import psutil
import psycopg
from _figures import Figure, Measurement, header, report, summary
from _rig import Entrant, cpu, minus, postgres, show, tree
lazy from _rig import Measures, Table
lazy from local_postgres import LocalPostgres

ENTRANTS = ("converge", "dbos", "pgqueuer", "procrastinate")
SIZES, DELAY_MS = [1, 8], 20.0
MAX_TASKS = 100_000  # for each caller, so that it ends even if this program is killed
START_SEC = 240
LOCKED_OUT = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"


def forward(source: socket.socket, sink: socket.socket, seconds: float) -> None:
    """Pass on each byte `seconds` after it arrived, in the background. Later bytes do not wait for earlier delays."""
    chunks: SimpleQueue[tuple[float, bytes]] = SimpleQueue()

    def receive() -> None:
        with suppress(OSError):
            while data := source.recv(2**16):
                chunks.put((time.monotonic() + seconds, data))
        chunks.put((0.0, b""))

    def send() -> None:
        with suppress(OSError):
            for due, data in iter(chunks.get, (0.0, b"")):
                time.sleep(max(0.0, due - time.monotonic()))
                sink.sendall(data)
        with sink, suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)  # which ends the other direction too

    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for job in receive, send:
        threading.Thread(target=job, daemon=True).start()


@contextmanager
def delayed(server: LocalPostgres, seconds: float) -> Iterator[LocalPostgres]:
    """Yield `server` with the address of a proxy that passes on each request `seconds` late."""

    def accept() -> None:
        with suppress(OSError):  # until the listener is shut down
            while True:
                client = listener.accept()[0]
                backend = socket.create_connection(("127.0.0.1", server.port))
                forward(client, backend, seconds)
                forward(backend, client, 0.0)

    with socket.create_server(("127.0.0.1", 0), backlog=256) as listener:
        far = copy.copy(server)
        far.port = listener.getsockname()[1]
        far.url = server.url.replace(f":{server.port}/", f":{far.port}/")
        threading.Thread(target=accept, daemon=True).start()
        try:
            yield far
        finally:
            listener.shutdown(socket.SHUT_RDWR)


@contextmanager
def standby_of(server: LocalPostgres, far: LocalPostgres) -> Iterator[None]:
    """Run a standby that reaches `server` at the address of `far`, and make every commit wait for it."""
    with postgres() as standby, psycopg.connect(server.url, autocommit=True) as admin:
        standby.crash()
        shutil.rmtree(standby.folder / "data")
        options = ["--dbname", server.url, "--pgdata=data", "--checkpoint=fast", "--no-sync", "--write-recovery-conf"]
        owner = standby.folder.stat().st_uid  # not root, even if we are
        subprocess.run([standby.programs / "pg_basebackup", *options], check=True, cwd=standby.folder, user=owner)
        standby.settings["primary_conninfo"] = far.url
        standby.start()
        admin.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
        admin.execute("SELECT pg_reload_conf()")
        in_sync = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"
        wait_for("the standby", lambda: bool(admin.execute(in_sync).fetchall()))
        yield


def wait_for(what: str, is_ready: Callable[[], bool]) -> None:
    deadline = time.monotonic() + START_SEC
    while not is_ready():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {START_SEC} s waiting for {what}")
        time.sleep(0.5)


def have_started(pids: list[int]) -> bool:
    """Whether all of these processes sleep now and then. One that is starting needs a processor nearly always."""
    calm = 0
    for _ in range(20):
        with suppress(psutil.Error):
            calm += all(process.status() != psutil.STATUS_RUNNING for process in tree(pids))
        time.sleep(0.03)
    return calm >= 3


def measure(name: str, size: int, server: LocalPostgres, far: LocalPostgres, seconds: float) -> Measures:
    with Entrant(name, far) as entrant, psycopg.connect(server.url, autocommit=True) as admin:
        workers = entrant.start(size)
        entrant.call("submit_each", 1)
        entrant.wait(1, timeout=START_SEC)
        wait_for("the workers", lambda: have_started(workers))  # or they would drain a backlog while measured
        callers = [entrant.spawn(entrant.command("submit_each", MAX_TASKS)) for _ in range(size)]
        wait_for("the callers", lambda: all(entrant.sockets([pid])["requests"] > 60 for pid in callers))
        time.sleep(1)

        def reading() -> Measures:
            return {
                "callers": entrant.sockets(callers)["requests"],
                "workers": entrant.sockets(workers)["requests"],
                "cpu": cpu(workers),
                "calls": entrant.calls,
                "at": time.monotonic(),
            }

        before, locked_out = reading(), []
        while time.monotonic() < before["at"] + seconds:
            locked_out.append(admin.execute(LOCKED_OUT).fetchall()[0][0])
            time.sleep(0.05)
        used = minus(reading(), before)
        if not used["calls"] or any(process.poll() is not None for process in entrant.running):
            raise RuntimeError(f"no task ran, or a process has ended: {entrant.log.read_text()[-1500:]}")
    return {
        "per_sec": used["calls"] / used["at"],
        "callers_requests": used["callers"] / used["calls"],
        "workers_requests": used["workers"] / used["calls"],
        "workers_cpu_ms": 1000 * used["cpu"] / used["calls"],
        "locked_out": statistics.mean(locked_out),
    }


def ratios(results: dict[int, Table], *, is_guarded: bool) -> Iterator[Figure | Measurement]:
    """The ratios of the largest size, of the entrants that ran."""
    few, many = min(results), max(results)
    if "converge" not in results[many]:
        return
    ours = results[many]["converge"]["per_sec"]
    others = [(f"tasks a second, {many} callers and workers / DBOS", results[many].get("dbos"))]
    if few < many:
        others.append((f"tasks a second, {many} callers and workers / {few}", results[few].get("converge")))
    for title, other in others:
        if other and is_guarded:
            yield Figure(title, ours, other["per_sec"], ours / other["per_sec"])
        elif other:
            yield Measurement(title, ours / other["per_sec"])


def numbers(text: str) -> list[int]:
    return sorted({*map(int, text.split(","))})


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", default="converge,dbos", help=f"some of {','.join(ENTRANTS)}")
    parser.add_argument("--sizes", type=numbers, default=SIZES, help="the values of N")
    parser.add_argument("--delay", type=float, default=DELAY_MS, help="ms")
    parser.add_argument("--standby", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--seconds", type=float, default=5.0, help="for each measurement")
    options = parser.parse_args()
    names = options.only.split(",")
    if unknown := {*names} - {*ENTRANTS}:
        parser.error(f"unknown: {', '.join(unknown)}")
    if options.sizes[0] < 1 or options.sizes[-1] > 16 or options.delay <= 0 or options.seconds <= 0:
        parser.error("--sizes must be from 1 to 16, and --delay and --seconds above 0")
    results: dict[int, Table] = {size: {} for size in options.sizes}
    errors: dict[str, str] = {}
    load = os.getloadavg()[0]
    with postgres() as server, delayed(server, options.delay / 1000) as far, ExitStack() as stack:
        if options.standby:
            stack.enter_context(standby_of(server, far))
        for size, columns in results.items():
            ideal = {"ideal_per_sec": 1000 * size / options.delay / (2 if options.standby else 1)}
            for name in names:
                try:
                    found = measure(name, size, server, far, options.seconds) | ideal
                    columns[name] = {row: round(value, 3) for row, value in found.items()}
                except Exception as error:  # noqa: BLE001  # the others still run
                    errors[f"{name} {size}"] = str(error)
                    print(f"{name} with N = {size} failed: {error}", file=sys.stderr)
            show(f"N = {size}", columns)
    print(f"\n{header('')}")
    is_guarded = options.standby and options.sizes == SIZES and options.delay == DELAY_MS
    figures = report("latency", ratios(results, is_guarded=is_guarded))
    how = {"delay_ms": options.delay, "standby": options.standby, "load": load, "cpus": os.cpu_count()}
    code = summary("latency", figures, results=results, errors=errors, **how)
    return 1 if errors else code


if __name__ == "__main__":
    sys.exit(main())
