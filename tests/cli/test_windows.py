"""Without what only Unix has, a feature either works or says in one line which systems it needs."""

import subprocess
import sys
from functools import partial
lazy from pathlib import Path

import pytest

from converge.extensions.storage.sqlite import SQLiteStore

pytestmark = pytest.mark.real_starts

WITHOUT_UNIX = """
import asyncio, faulthandler, os, random, signal, socket, sys, zoneinfo  # first: they know that this is not Windows
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios"]))
for module, names in {
    os: "fork register_at_fork getuid geteuid getegid getpgrp tcgetpgrp killpg setsid pread pwrite fchmod nice "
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


@pytest.mark.soak
def test_an_app_and_a_run_work_on_the_memory_store(tmp_path: Path) -> None:
    code = """
from hello import add, app
print(app.run(add.submit(1, 2)))
converge("run", "--progress", "--http", "127.0.0.1:0")
"""
    printed, errors = without_unix(tmp_path, code)
    assert printed == ["3", "exit 130"], errors
    assert "Traceback" not in "".join(errors)


def test_an_app_a_run_and_the_commands_work_on_sqlite(tmp_path: Path) -> None:
    code = """
os.environ["CONVERGE_STORE"] = "sqlite:x.db"
from hello import add, app
print(app.run(add.submit(1, 2)))
converge("run", "--store", "sqlite:x.db")
converge("submit", "add", '{"a": 2, "b": 3}', "--id", "t")
converge("store", "check")
from converge.extensions.storage.sqlite import SQLiteStore
with SQLiteStore("x.db") as store:
    store.compact()
    store.backup("y.db")
converge("cancel", "t", "--store", "sqlite:y.db")
"""
    printed, errors = without_unix(tmp_path, code)
    assert printed[:4] == ["3", "exit 130", "t", "exit 0"], errors
    assert printed[-3:] == ["exit 0", "Cancelled t.", "exit 0"], errors
    assert "Traceback" not in "".join(errors)


@pytest.mark.soak
def test_processes_lose_no_write_on_sqlite_and_a_killed_one_frees_the_lock(tmp_path: Path) -> None:
    opened = f"""{WITHOUT_UNIX}
from converge.core.store import update
from converge.extensions.storage.sqlite import SQLiteStore
store = SQLiteStore("x.db", "process")
"""
    holding = opened + "store._database.write(lambda writer: print(flush=True) or input())"
    counting = opened + "for _ in range(300): update(store, 'count', lambda count: (count or 0) + 1)"
    start = partial(subprocess.Popen, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with start([sys.executable, "-c", holding]) as holder:
        assert holder.stdout.readline()
        with start([sys.executable, "-c", counting]) as one, start([sys.executable, "-c", counting]) as other:
            holder.kill()
    assert (one.returncode, other.returncode) == (0, 0)
    with SQLiteStore(tmp_path / "x.db") as store:
        assert store.get_versioned("count") == (600, 600)


def test_what_needs_unix_says_so_in_one_line(tmp_path: Path) -> None:
    code = """
converge("run", "--processes", "2")
converge("store", "ls", "file:x")
converge("mcp", "serve", "--store", "sqlite:x.db", "--pool", "p")
"""
    printed, errors = without_unix(tmp_path, code)
    assert printed == ["exit 2"] * 3
    assert ["Linux or macOS" in line for line in errors] == [True] * 3, errors
    assert "reinstall" not in "".join(errors)


@pytest.mark.soak
def test_the_dashboard_starts(tmp_path: Path) -> None:
    code = """
import _thread, mimetypes, threading, urllib.request
mimetypes.add_type("text/plain", ".js")  # as some registries have it
listen = socket.create_server
def listen_and_fetch(*arguments, **options):
    listener = listen(*arguments, **options)
    def fetch():
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/dashboard.js"
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as script:
            print(script.headers.get_content_type())
        _thread.interrupt_main()
    threading.Thread(target=fetch, daemon=True).start()
    return listener
socket.create_server = listen_and_fetch
converge("dashboard", "--store", "sqlite:x.db", "--listen", "127.0.0.1:0")
"""
    SQLiteStore(tmp_path / "x.db").close()
    printed, errors = without_unix(tmp_path, code)
    assert printed[1:] == ["text/javascript", "exit 0"], errors


def test_a_backslash_that_toml_refuses_is_explained(converge, tmp_path: Path) -> None:
    for path in (r"C:\Users\x.db", r"C:\data\x.db"):
        (tmp_path / "converge.toml").write_text(f'[store]\nuse = "sqlite"\npath = "{path}"\n')
        done = converge("tasks")
        assert (done.code, "if that is a Windows path, put it in single quotes" in done.err) == (2, True), done.err


def test_a_no_break_space_that_toml_refuses_is_named(converge, tmp_path: Path) -> None:
    (tmp_path / "converge.toml").write_text('[store]\nuse =\u00a0"sqlite"\n', encoding="utf-8")
    done = converge("tasks")
    assert (done.code, "that is a no-break space" in done.err) == (2, True), done.err
