"""The audit of examples/audit on two "hosts" that share nothing but PostgreSQL.

    python examples/cluster/two_hosts.py [FOLDER]

It audits FOLDER, by default the standard library, and writes the report to the current folder. The server is a
throwaway one. Each host has its own keys, and its own name and network namespace where the system allows that.
docs/cluster.md shows the same on real machines.
"""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from local_postgres import LocalPostgres

from converge.extensions.storage.postgres import PostgresStore
from converge.network.nodes import NodeDirectory

CONFIG = Path(__file__).parents[1] / "audit" / "converge.toml"
HOSTS = {"south": ["size", "hotspot"], "north": ["lead", "complexity", "length"]}


def isolated(host: str) -> list[str]:
    """Return the command prefix for a separate host name and network, or nothing if that is not allowed."""
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    words = ["unshare", *as_root, "--net", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', host]
    works = shutil.which("unshare") and subprocess.run([*words, "true"], capture_output=True).returncode == 0
    return words if works else []


def start(host: str, url: str, state: Path, source: str) -> subprocess.Popen[bytes]:
    only = [f"--only={name}" for name in HOSTS[host]]
    print(f"{host}$ converge run {shlex.join(only)}", flush=True)
    options = ["--store", url, "--processes=1", f"--set=run.state={state}", f"--set=audit.path={source}"]
    progress = [] if "lead" in HOSTS[host] else ["--no-progress"]
    converge = [*isolated(host), sys.executable, "-m", "converge.cli"]
    return subprocess.Popen([*converge, "run", CONFIG, *only, *options, *progress])


def main(source: str = "stdlib") -> int:
    with LocalPostgres() as server, tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        url = f"postgresql://postgres@/postgres?host={server.folder}&port={server.port}"  # a socket needs no network
        nodes = NodeDirectory(stack.enter_context(PostgresStore(url)))
        runs: list[subprocess.Popen[bytes]] = []
        for host in HOSTS:
            runs.append(run := stack.enter_context(start(host, url, Path(folder, host), source)))
            stack.callback(run.terminate)
            while run.poll() is None and not any(len(node.agents) > 1 for node in nodes.nodes()):
                time.sleep(0.1)  # a small audit could be over before south has joined
        return runs[1].wait() or runs[0].wait()  # both exit when the lead finishes


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
