"""What a process reads from PostgreSQL for the other processes: when idle, for a deploy, and for a discovery.

    python benchmarks/cluster.py [--processes 8] [--agents 80] [--replicas] [--small]

Each process is a `converge run` with its own keys. Their agents have different names, or with `--replicas` the same.
The last to start, the bystander, reaches the server through a link that counts the bytes of answers and notifications.
It is measured for 24 s, after its start has settled. A deploy is the start and the stop of one more process; it stands
beside what the bystander reads in that time when idle. The last line is JSON.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
lazy from collections.abc import Iterator

from _figures import Figure, Measurement, header, report, summary
from _link import Link
from _rig import postgres
lazy from local_postgres import LocalPostgres

from converge.extensions.storage.postgres import PostgresStore
from converge.network.discovery import DiscoveryQuery, DiscoveryService

SETTLE_SEC = 22  # a run reads the other runs for 20 s after its start
IDLE_SEC = 24
SITE = """
import os
from converge.app import App, Worker

app = App()

class Clerk(Worker):
    async def work(self, task):
        return 1

for number in range(int(os.environ["AGENTS"])):
    app.add(f"{os.environ['PREFIX']}_{number}", Clerk)
"""


class Fleet:
    """Processes of `agents` agents each, which stop with `stack`."""

    def __init__(self, server: LocalPostgres, stack: ExitStack, agents: int, *, replicas: bool) -> None:
        self._store = stack.enter_context(PostgresStore(server.url))
        self._stack, self._agents, self._replicas = stack, agents, replicas
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cluster-")))

    def prefix(self, machine: str) -> str:
        """Return how the names of a machine's agents begin."""
        return "clerk" if self._replicas else machine

    def start(self, machine: str, url: str) -> subprocess.Popen[bytes]:
        """Start the process of a machine, and wait until its agents run."""
        folder = self._folder / machine
        folder.mkdir(exist_ok=True)
        (folder / "site_app.py").write_text(SITE)
        env = os.environ | {"CONVERGE_STORE": url, "AGENTS": str(self._agents), "PREFIX": self.prefix(machine)}
        command = [str(Path(sys.executable).with_name("converge")), "run", "site_app.py"]
        expected = len(self._store.list("agent:")) + self._agents
        with (folder / "log").open("wb") as log:
            process = subprocess.Popen(command, cwd=folder, env=env, stdout=log, stderr=log)
        self._stack.callback(stop, process)
        deadline = time.monotonic() + 180
        while len(self._store.list("agent:")) < expected:
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{machine} did not start: {(folder / 'log').read_text()[-1500:]}")
            time.sleep(0.25)
        return process


def stop(process: subprocess.Popen[bytes]) -> None:
    """Stop a process, cleanly if it can."""
    process.terminate()
    try:
        process.wait(60)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def idle_rate(link: Link) -> float:
    """Return the kB a second that arrive once all starts have settled."""
    time.sleep(SETTLE_SEC)
    size, seconds = link.during(lambda: time.sleep(IDLE_SEC))
    return size / seconds


def figures(processes: int, agents: int, *, replicas: bool) -> Iterator[Figure | Measurement]:
    """Yield the figures, in kB or kB a second."""
    with postgres(max_connections=str(5 * processes + 50)) as server, ExitStack() as stack:
        link, fleet = Link(server.url, stack), Fleet(server, stack, agents, replicas=replicas)
        fleet.start("m1", server.url)
        bystander = fleet.start("early", link.url)
        few = idle_rate(link)
        stop(bystander)
        for number in range(2, processes):
            fleet.start(f"m{number}", server.url)
        size, _ = link.during(lambda: fleet.start("late", link.url))
        many = idle_rate(link)
        kind = "replicas" if replicas else "own names"
        yield Figure(f"{kind}: idle, a second, among all processes / among 2", many, few, many / few)
        yield Measurement("its own start", size)

        def deploy() -> None:
            newcomer = fleet.start("new", server.url)
            time.sleep(3)
            stop(newcomer)
            time.sleep(3)

        size, seconds = link.during(deploy)
        yield Figure(f"{kind}: another process's deploy / that time idle", size, many * seconds, size / many / seconds)

        link = Link(server.url, stack)
        discovery = DiscoveryService(stack.enter_context(PostgresStore(link.url)))
        query = DiscoveryQuery(capabilities=[f"{fleet.prefix('m1')}_0"])

        def discover() -> None:
            if not discovery.query(query, refresh_from_store=True):
                raise RuntimeError("discovery has found no agent")

        yield Measurement("a discovery by capability: the first", link.during(discover)[0])
        yield Measurement("a discovery by capability: the next", link.during(discover)[0])
        query = DiscoveryQuery()
        yield Measurement("a discovery of all agents", link.during(discover)[0])


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--processes", type=int, default=8)
    parser.add_argument("--agents", type=int, default=80)
    parser.add_argument("--replicas", action="store_true", help="give the agents of all processes the same names")
    parser.add_argument("--small", action="store_true", help="small sizes, to try the script")
    options = parser.parse_args()
    if options.processes < 2 or options.agents < 1:
        parser.error("it takes at least 2 processes of 1 agent")
    processes, agents = (4, 20) if options.small else (options.processes, options.agents)
    load = os.getloadavg()[0]
    print(header("kB"))
    measured = report("cluster", figures(processes, agents, replicas=options.replicas))
    return summary("cluster", measured, processes=processes, agents=agents, small=options.small, load=load)


if __name__ == "__main__":
    sys.exit(main())
