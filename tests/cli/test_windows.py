"""Without what only Unix has, a feature either works or says in one line which systems it needs."""

from __future__ import annotations

import subprocess
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

WITHOUT_UNIX = """
import asyncio, faulthandler, os, random, signal, socket, sys, zoneinfo  # first: they know that this is not Windows
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios"]))
for module, names in {
    os: "fork register_at_fork getuid geteuid getegid getpgrp tcgetpgrp killpg setsid pread pwrite fchmod "
        "O_CLOEXEC O_NONBLOCK O_DIRECTORY O_NOFOLLOW WNOHANG",
    signal: "SIGURG SIGKILL SIGHUP SIGCHLD SIGPIPE SIGALRM SIGUSR1 pthread_sigmask",
    socket: "send_fds recv_fds",
    faulthandler: "register",
}.items():
    for name in names.split():
        delattr(module, name)
sys.platform = "no-unix"

def converge(*arguments):
    from converge.cli.main import main
    sys.argv[1:] = arguments
    try:
        main()
    except SystemExit as end:
        print("exit", end.code)
"""
PROGRAM = """
from converge.app import App
app = App()

@app.task
def add(a: int, b: int) -> int:
    return a + b
"""
AGENT = """
import signal
from converge.core.agent import Agent

class Interrupts(Agent):
    def decide(self, messages, tasks):
        signal.raise_signal(signal.SIGINT)
        return []
"""


def without_unix(folder: Path, code: str) -> tuple[list[str], list[str]]:
    """The lines that `code` prints to standard output, and to standard error."""
    (folder / "hello.py").write_text(PROGRAM)
    (folder / "agent.py").write_text(AGENT)
    (folder / "converge.toml").write_text('[[agents]]\nclass = "agent:Interrupts"\n')
    command = [sys.executable, "-c", WITHOUT_UNIX + code]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines(), done.stderr.splitlines()


def test_an_app_and_a_run_work_on_the_memory_store(tmp_path: Path) -> None:
    code = """
from hello import add, app
print(app.run(add.submit(1, 2)))
converge("run", "--progress", "--http", "127.0.0.1:0")
"""
    printed, errors = without_unix(tmp_path, code)
    assert printed == ["3", "exit 130"], errors
    assert "Traceback" not in "".join(errors)


def test_what_needs_unix_says_so_in_one_line(tmp_path: Path) -> None:
    code = """
converge("run", "--processes", "2")
converge("run", "--store", "sqlite:x.db")
converge("store", "ls", "file:x")
converge("tasks", "--store", "sqlite:x.db")
converge("approvals", "list", "--store", "sqlite:x.db")
converge("mcp", "serve", "--store", "sqlite:x.db", "--pool", "p")
"""
    printed, errors = without_unix(tmp_path, code)
    assert printed == ["exit 2"] * 6
    assert ["Linux or macOS" in line for line in errors] == [True] * 6, errors
    assert "reinstall" not in "".join(errors)
