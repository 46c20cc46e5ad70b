"""A pytest plugin that starts the Python programs of a test by a fork, from a process that has Converge loaded.

Most of a short program's time goes into its imports. The test still calls `subprocess`, and gets a real child process
with its own arguments, folder, environment and streams. Only what is loaded at its start differs.

With the marker `fork_frameworks`, the agent frameworks are loaded too. The marker `real_starts` turns the forks off,
and so does the soak. `python -c`, and any command that a fork cannot stand for, always starts anew.
"""

import ctypes
import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from functools import partial
from itertools import cycle, takewhile
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.thorough import THOROUGH

SERVER = Path(__file__).with_name("fork_server.py")
PROGRAMS = Path(sys.executable).parent
FLAGS = ("-P", "-u")
READ_AT_START = ("PYTHON", "LC_", "LD_")
APPLIED_BY_FORK = {"PYTHONPATH", "PYTHONUNBUFFERED"}
PR_SET_CHILD_SUBREAPER = 36
CAN_FORK = sys.platform == "linux" and not THOROUGH
FIRST_ENVIRONMENT = {name: value for name, value in os.environ.items() if name not in APPLIED_BY_FORK}


class Start(NamedTuple):
    """The arguments with which `subprocess` creates a process."""

    arguments: list
    executables: tuple
    close_fds: bool
    kept_descriptors: tuple
    folder: str | None
    variables: list | None
    stdin: int
    parent_stdin: int
    parent_stdout: int
    stdout: int
    parent_stderr: int
    stderr: int
    parent_error_pipe: int
    error_pipe: int
    restore_signals: bool
    new_session: bool
    process_group: int
    group: int | None
    groups: list | None
    user: int | None
    umask: int
    preexec_fn: object

    def is_ordinary(self):
        """Whether the child gets nothing special from its parent, other than a session of its own."""
        has_only_streams = self.close_fds and self.kept_descriptors == (self.error_pipe,)
        is_same_user = self.group is self.groups is self.user is None
        is_unchanged = self.process_group == self.umask == -1 and self.preexec_fn is None
        return has_only_streams and is_same_user and is_unchanged

    def environment(self):
        if self.variables is None:
            return dict(os.environ)
        return dict(os.fsdecode(variable).split("=", 1) for variable in self.variables)

    def python_arguments(self):
        """What follows `python` in the command, also for a script such as `converge`. None for other programs."""
        _name, *arguments = map(os.fsdecode, self.arguments)
        program = next((path for path in map(Path, map(os.fsdecode, self.executables)) if path.exists()), None)
        if program is None or program.parent != PROGRAMS:
            return None
        if program.name in ("python", "python3", Path(sys.executable).name):
            return arguments
        return [str(program), *arguments] if program.name in ("converge", "uvicorn") else None

    def streams(self):
        """The descriptors that become the child's 0, 1 and 2."""
        return [own if given == -1 else given for own, given in enumerate((self.stdin, self.stdout, self.stderr))]


def changes_interpreter(environment):
    """Whether it sets a variable that Python reads at its start, and that a fork cannot apply."""
    changed = {name for name, value in environment.items() if value != FIRST_ENVIRONMENT.get(name, "")}
    return any(name.startswith(READ_AT_START) or name == "LANG" for name in changed - APPLIED_BY_FORK)


def has_site_hook(environment):
    folders = environment.get("PYTHONPATH", "").split(os.pathsep)
    return any(Path(folder, "sitecustomize.py").exists() for folder in folders if folder)


def request_for(start):
    """Return what a server needs to run this program, or None if it has to start anew."""
    words = start.python_arguments() or []
    flags = [*takewhile(FLAGS.__contains__, words)]
    arguments = words[len(flags) :]
    folder = Path.cwd() / os.fsdecode(start.folder or "")
    if not arguments or not folder.is_dir() or not start.is_ordinary():
        return None
    # pytest has to import its plugins itself, to rewrite their assertions.
    if arguments[:2] == ["-m", "pytest"]:
        return None
    if arguments[0] != "-m" and (arguments[0].startswith("-") or not (folder / arguments[0]).is_file()):
        return None
    environment = start.environment()
    if changes_interpreter(environment) or has_site_hook(environment):
        return None
    return {
        "flags": flags,
        "arguments": arguments,
        "folder": str(folder),
        "environment": environment,
        "new_session": start.new_session,
    }


@contextmanager
def adopting_orphans():
    """Only in this block, or what a killed program leaves behind would stay here as zombies."""
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


class Server:
    """One process of `fork_server.py`."""

    def __init__(self, options):
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", SERVER, str(theirs.fileno()), *options],
                stdin=subprocess.DEVNULL,
                env=FIRST_ENVIRONMENT,
                cwd=SERVER.parent,
                pass_fds=[theirs.fileno()],
            )
        self._receive()  # it is ready

    def fork(self, request, streams):
        """Return the id of a new child of this process."""
        with adopting_orphans():
            socket.send_fds(self._channel, [json.dumps(request).encode()], streams)
            return int(self._receive())

    def _receive(self):
        answer = self._channel.recv(32)
        assert answer, f"the fork server has ended with {self._process.wait()}"
        return answer

    def close(self):
        self._channel.close()
        self._process.wait()


class Servers:
    """The servers of one process of pytest. Each starts when it is first needed."""

    def __init__(self):
        self._servers = {}
        # Two take turns, so that a restarted program has another hash seed, as it would after a real start.
        self._turns = cycle((0, 1))
        self._lock = threading.RLock()
        self._pid = os.getpid()

    def create_process(self, start_anew, options, *arguments):
        start = Start(*arguments)
        request = request_for(start) if os.getpid() == self._pid else None
        if request is None:
            return start_anew(*arguments)
        with self._lock:
            key = (options, next(self._turns))
            if key not in self._servers:
                self._servers[key] = Server(options)
            return self._servers[key].fork(request, start.streams())

    def close(self):
        for server in self._servers.values():
            server.close()


SERVERS = pytest.StashKey[Servers]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Around the fixtures too, which start many of the programs."""
    if not CAN_FORK or item.get_closest_marker("real_starts"):
        return (yield)
    options = ("frameworks",) if item.get_closest_marker("fork_frameworks") else ()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess, "_USE_POSIX_SPAWN", False)
        create_process = partial(item.config.stash[SERVERS].create_process, subprocess._fork_exec, options)
        patch.setattr(subprocess, "_fork_exec", create_process)
        return (yield)


def pytest_configure(config):
    servers = config.stash[SERVERS] = Servers()
    config.add_cleanup(servers.close)
