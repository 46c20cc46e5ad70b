"""Processes that agents start under `converge run` behave as those of any other program."""

import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import suppress
lazy from collections.abc import Iterator
lazy from pathlib import Path

import pytest
from rich.console import Console
from rich.file_proxy import FileProxy

from converge.application._keys import run_lock
from converge.cli._progress import _print_directly

pytestmark = pytest.mark.real_starts

CONFIG = """
[store]
use = "sqlite"
path = "state.db"
[run]
until = "starter"
[[agents]]
name = "starter"
"""
AGENTS = """
import multiprocessing, os, signal, subprocess, sys, time
from pathlib import Path
from converge.core.agent import Agent, AgentState


def nap(started):
    started.set()
    time.sleep(60)


class Starter(Agent):
    def decide(self, messages, tasks):
        sys.stdout.reconfigure(line_buffering=True)  # or each fork prints its copy of the buffer, in any program
        forks = multiprocessing.get_context("fork")
        for number in signal.SIGTERM, signal.SIGINT:
            started = forks.Event()
            child = forks.Process(target=nap, args=(started,))
            child.start()
            if number == signal.SIGINT:  # a fork may lose an earlier one, in any program
                started.wait(20)
            os.kill(child.pid, number)
            child.join(20)
            print("multiprocessing:", child.exitcode)
            child = subprocess.Popen(["sleep", "60"])
            child.send_signal(number)
            print("subprocess:", child.wait(20))
        print("standard input:", subprocess.run(["cat"], capture_output=True, timeout=20).stdout)
        for end in lambda: None, lambda: sys.exit(3), lambda: 1 / 0:
            if (pid := os.fork()) == 0:
                return end()
            print("fork:", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        self.state = AgentState.OFFLINE


class Busy(Agent):
    def decide(self, messages, tasks):
        multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,)).start()
        print("busy", flush=True)


class Leaver(Agent):
    def decide(self, messages, tasks):
        child = subprocess.Popen(["sleep", "60"], close_fds=False)
        if (fork := os.fork()) == 0:
            time.sleep(60)
        print(child.pid, fork)
        self.state = AgentState.OFFLINE
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "starters.py").write_text(AGENTS)
    return tmp_path


def run(folder: Path, agent: str, *options: str) -> list[str]:
    """What the agent printed, after the run has ended as it should."""
    (folder / "converge.toml").write_text(f'{CONFIG}class = "starters:{agent}"')
    with (folder / "output").open("w") as output, (folder / "errors").open("w") as errors:  # no pipe: orphans hold it
        code = subprocess.call(
            [sys.executable, "-m", "converge.cli", "run", *options],
            cwd=folder, stdin=subprocess.DEVNULL, stdout=output, stderr=errors, timeout=60,
        )  # fmt: skip
    assert code == 0, (folder / "errors").read_text()
    return (folder / "output").read_text().splitlines()


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_signals_and_exits_do_to_a_child_what_they_do_elsewhere(project: Path, processes: int) -> None:
    lines = run(project, "Starter", "--set", f"run.processes={processes}")
    assert [line for line in lines if "sub" in line or "multi" in line] == [
        "multiprocessing: -15",
        "subprocess: -15",
        "multiprocessing: 1",
        "subprocess: -2",
    ]
    assert "standard input: b''" in lines
    assert [line for line in lines if "fork" in line] == ["fork: 0", "fork: 3", "fork: 1"]


@pytest.fixture
def orphans() -> Iterator[list[int]]:
    pids: list[int] = []
    yield pids
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_children_that_outlive_a_run_keep_neither_its_lock_nor_its_port(
    project: Path, orphans: list[int], processes: int
) -> None:
    (line,) = run(project, "Leaver", "--http", "127.0.0.1:0", "--processes", str(processes))
    orphans.extend(map(int, line.split()))
    (port,) = re.findall(r"at http://127.0.0.1:(\d+)", (project / "errors").read_text())
    with run_lock(project / ".converge", timeout_sec=0), socket.create_server(("127.0.0.1", int(port))):
        for pid in orphans:
            os.kill(pid, 0)  # they live


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_a_stop_ends_the_processes_that_agents_have_left_running(project: Path, processes: int) -> None:
    (project / "converge.toml").write_text(f'{CONFIG}class = "starters:Busy"')
    command = [sys.executable, "-m", "converge.cli", "run", "--processes", str(processes)]
    with subprocess.Popen(command, cwd=project, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as running:
        assert running.stdout is not None
        assert running.stdout.readline() == "busy\n"
        running.terminate()
        _, errors = running.communicate(timeout=60)
    assert (running.returncode, errors) == (130, "")


def test_a_fork_prints_without_the_progress_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    original = sys.stdout
    monkeypatch.setattr(sys, "stdout", FileProxy(Console(), original))
    _print_directly()
    assert sys.stdout is original
