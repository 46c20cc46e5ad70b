"""Starts entrants as real processes on a throwaway store, and measures them from outside. Linux only; needs psutil."""

import itertools
import json
import os
import re
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self
lazy from collections.abc import Iterable, Iterator, Sequence

import psutil
import psycopg

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "examples" / "cluster"))

from local_postgres import LocalPostgres  # noqa: E402  # found through the line above

Measures = dict[str, float]
Table = dict[str, Measures]  # by column, then by row

HOST = "127.0.0.1"
_START_TIMEOUT_SEC = 180
SOCKET_FIELDS = {"received": "bytes_received", "sent": "bytes_acked", "requests": "data_segs_out"}
_databases = itertools.count()


@contextmanager
def postgres(**settings: str) -> Iterator[LocalPostgres]:
    """A server with the default durability: fsync and synchronous_commit are on."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that everything is cleaned up
    defaults = {"max_connections": "200", "max_wal_size": "8GB", "checkpoint_timeout": "1h"}
    with LocalPostgres(**defaults | settings) as server:
        yield server


def free_port() -> int:
    with socket.create_server((HOST, 0)) as listener:
        return int(listener.getsockname()[1])


def wait_for_port(port: int, processes: Sequence[subprocess.Popen[bytes]], log: Path | None = None) -> None:
    deadline = time.monotonic() + _START_TIMEOUT_SEC
    while time.monotonic() < deadline and all(process.poll() is None for process in processes):
        with socket.socket() as probe:
            if probe.connect_ex((HOST, port)) == 0:
                return
        time.sleep(0.1)
    raise RuntimeError(f"a server did not start: {log.read_text()[-1500:] if log else 'see above'}")


def sources(checkout: Path) -> list[Path]:
    return sorted(checkout.resolve().glob("converge-*/src"))


def tree(pids: Iterable[int]) -> list[psutil.Process]:
    found = []
    for pid in pids:
        with suppress(psutil.Error):
            found += [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
    return found


def own_cpu(pid: int) -> float:
    """Processor seconds of one process by its CPU clock, which is finer than ticks. `OSError` if it has ended."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock's id, as clock_getcpuclockid(3) makes it


def cpu(pids: Iterable[int]) -> float:
    """Processor seconds of these processes and their descendants, also of those that have ended."""
    total = 0.0
    for process in tree(pids):
        with suppress(psutil.Error, OSError):
            times = process.cpu_times()
            total += own_cpu(process.pid) + times.children_user + times.children_system
    return total


def memory(pids: Iterable[int]) -> tuple[float, float]:
    """MB of them all (PSS: shared pages count once), and of the largest (RSS)."""
    sizes = []
    for process in tree(pids):
        with suppress(psutil.Error):
            sizes.append(process.memory_full_info())
    return sum(size.pss for size in sizes) / 2**20, max(size.rss for size in sizes) / 2**20


class Entrant:
    """The module `with_<name>` on a new database of `server`, or without one on a new SQLite file."""

    def __init__(self, name: str, server: LocalPostgres | None, **settings: int) -> None:
        self.name, self.server, self.settings = name, server, settings
        self.running: list[subprocess.Popen[bytes]] = []
        self.flags: list[str] = []  # for `converge run`

    def __enter__(self) -> Self:
        self._folder = tempfile.TemporaryDirectory(prefix="race-")
        self.folder = Path(self._folder.name)
        self.store = f"sqlite:{self.folder}/race.db"
        if self.server:
            self.server_pid = int((self.server.folder / "data/postmaster.pid").read_text().split()[0])
            self.database = f"race{next(_databases)}"
            self.admin = psycopg.connect(self.server.url, autocommit=True)
            self.admin.execute(f"CREATE DATABASE {self.database}")
            self.store = f"{self.server.url.rpartition('/')[0]}/{self.database}"
        self.marks, self.log = self.folder / "marks", self.folder / "log"
        self.env = os.environ | {f"RACE_{name.upper()}": str(value) for name, value in self.settings.items()}
        self.env |= {"RACE_STORE": self.store, "CONVERGE_STORE": self.store, "RACE_MARKS": str(self.marks)}
        for source in HERE.glob("entrants/*.py"):
            (self.folder / source.name).write_bytes(source.read_bytes())  # what they write beside them is removed
        self.call("setup")
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        if self.server:
            self.admin.execute(f"DROP DATABASE {self.database} WITH (FORCE)")
            self.admin.close()
        self._folder.cleanup()

    def command(self, function: str, *args: object) -> list[str]:
        return [sys.executable, "_common.py", f"with_{self.name}", function, json.dumps(args)]

    def call(self, function: str, *args: object, timeout: float = 300) -> Any:  # noqa: ANN401  # JSON
        """Call a function of the entrant in a new process, and return its answer."""
        command = self.command(function, *args)
        done = subprocess.run(
            command, env=self.env, cwd=self.folder, capture_output=True, text=True, timeout=timeout, check=False
        )
        if done.returncode:
            raise RuntimeError(f"{self.name}.{function}: {done.stderr[-1500:]}")
        return json.loads(done.stdout.splitlines()[-1])

    def spawn(self, command: Sequence[str | Path]) -> int:
        with self.log.open("ab") as log:
            self.running.append(subprocess.Popen(command, env=self.env, cwd=self.folder, stdout=log, stderr=log))
        return self.running[-1].pid

    def start(self, processes: int = 1) -> list[int]:
        """Start workers, and return their pids."""
        if self.name != "converge":
            return [self.spawn(self.command("worker")) for _ in range(processes)]
        program = Path(sys.executable).with_name("converge")
        return [self.spawn([program, "run", "with_converge.py", "--processes", str(processes), *self.flags])]

    def stop(self) -> None:
        everyone = tree(process.pid for process in self.running if process.poll() is None)
        for process in self.running:
            process.terminate()
        for process in self.running:
            with suppress(subprocess.TimeoutExpired):
                process.wait(15)
        for survivor in everyone:
            with suppress(psutil.Error):
                survivor.kill()
        self.running = []

    @contextmanager
    def frozen(self, pids: Iterable[int]) -> Iterator[None]:
        """Suspend processes, so that they are warm and yet find a full queue."""
        processes = tree(pids)
        for process in processes:
            process.suspend()
        try:
            yield
        finally:
            for process in processes:
                process.resume()

    @property
    def calls(self) -> int:
        return self.marks.stat().st_size // 8

    def time_of(self, call: int) -> float:
        return float(struct.unpack_from("d", self.marks.read_bytes(), 8 * (call - 1))[0])

    def wait(self, calls: float, timeout: float = 180) -> None:
        deadline = time.monotonic() + timeout
        while self.calls < calls:
            if time.monotonic() > deadline or any(process.poll() is not None for process in self.running):
                raise RuntimeError(f"{self.name}: {self.calls} of {calls} calls; {self.log.read_text()[-1500:]}")
            time.sleep(0.005)

    def sql(self, query: str) -> float:
        return float(self.admin.execute(query).fetchall()[0][0])

    def analyze(self) -> None:
        """Give the planner the statistics that autovacuum would have gathered."""
        if self.server:
            with psycopg.connect(self.store, autocommit=True) as connection:
                connection.execute("ANALYZE")

    def sockets(self, pids: Iterable[int]) -> Measures:
        """The kernel's counts for the connections of these processes to our server."""
        assert self.server
        ours = {process.pid for process in tree(pids)}
        found = dict.fromkeys(["connections", *SOCKET_FIELDS], 0.0)
        listing = subprocess.check_output(["ss", "-HOtinp", f"dport = :{self.server.port}"], text=True)
        for line in listing.splitlines():
            if ours & {*map(int, re.findall(r"pid=(\d+)", line))}:
                found["connections"] += 1
                for name, field in SOCKET_FIELDS.items():
                    found[name] += sum(map(int, re.findall(rf" {field}:(\d+)", line)))
        return found

    def reading(self, pids: Iterable[int]) -> Measures:
        found = {"cpu": cpu(pids), "calls": self.calls, "at": time.monotonic(), "server": 0.0}
        if self.server:
            found |= {"server": cpu([self.server_pid]), "wal": self.sql("SELECT pg_current_wal_insert_lsn() - '0/0'")}
        return found


def minus(after: Measures, before: Measures) -> Measures:
    return {name: after[name] - before[name] for name in after}


def show(title: str, columns: Table) -> None:
    def cell(value: float | None) -> str:
        if value is None:
            return "-"
        return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"

    print(f"\n{title:36}" + "".join(f"{name:>20}" for name in columns))
    for row in dict.fromkeys(row for column in columns.values() for row in column):
        print(f"{row:36}" + "".join(f"{cell(column.get(row)):>20}" for column in columns.values()), flush=True)
