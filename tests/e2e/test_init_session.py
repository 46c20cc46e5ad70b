"""A project from `converge init`, in real terminals: each command prints exactly what `init_session.txt` shows."""

import os
import re
import signal
import subprocess
import sys
import termios
import time
from contextlib import ExitStack, closing, suppress
from multiprocessing.connection import wait
from pathlib import Path
lazy from collections.abc import Callable

import pytest

from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView
from converge.network.discovery import DiscoveryQuery, DiscoveryService

PATIENCE_SEC = 60.0
ERROR = "FileNotFoundError: [Errno 2] No such file or directory: 'notes.txt'"
FAILED = f"of 2 of task words, count, failed: {ERROR}"
LOG = f"""
TIME WARNING  converge.runtime.loop: count: attempt 1 {FAILED}; again in 1 s
TIME ERROR    converge.runtime.loop: count: attempt 2 {FAILED} task_id="words"
    Traceback (most recent call last):
      File "{{project}}/jobs.py", line 20, in count
        return len(Path(path).read_text("utf-8").split())

    {ERROR}"""


def steps(text: str) -> list[tuple[str, str]]:
    """The commands of a transcript, each with its output."""
    return [(command, seen(output)) for command, output in re.findall(r"(?m)^\$ (.*)\n((?:(?!\$ ).*\n)*)", text)]


def seen(output: str) -> str:
    """What is on the screen, without colours, times and the carets of tracebacks."""
    output = re.split(r"\x1b\[H|\x1b\[\?1049l", output)[-1]  # a new frame, or the end of the alternate screen
    text = re.sub(r"\x1b\[[?\d;]*[a-zA-Z]|\r|\^C", "", output)
    text = re.sub(r"\d[\d:.T-]+Z|\d\d:\d\d( on [\d-]+)?", "TIME", text)
    text = re.sub(r"(?m)^(function .* workers|\w+(?: +\d+){5}) .*", r"\1", text)  # ages and rates in `top`
    text = re.sub(r"(?m) +(?:last|[\d.]+ s) +(?=error\b|\w+Error at )", "  ", text)
    return "\n".join(line.rstrip(" ^~") for line in text.splitlines()).strip()


STEPS = steps(Path(__file__).with_name("init_session.txt").read_text())


class Terminal:
    """A command in the foreground of a pseudo-terminal."""

    def __init__(self, command: str, expected: str, folder: Path) -> None:
        self.expected, self.output = expected, b""
        self._screen, device = os.openpty()
        termios.tcsetwinsize(device, (24, 120))
        environment = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "TERM": "xterm", "PYTHONUTF8": "1"}
        # Opening the device makes it the controlling terminal. With noflsh, Ctrl-C discards no output.
        script = f": <>{os.ttyname(device)}; stty noflsh; {command.replace('converge ', 'exec converge ')}"
        self._process = subprocess.Popen(
            ["/bin/sh", "-c", script],
            cwd=folder,
            env=environment,
            stdin=device,
            stdout=device,
            stderr=device,
            start_new_session=True,
        )
        os.close(device)

    @property
    def text(self) -> str:
        return seen(self.output.decode(errors="replace"))

    def read(self, until: str | None = None) -> None:
        """Read until the screen shows exactly this, or else to the end."""
        deadline = time.monotonic() + PATIENCE_SEC
        with suppress(OSError):  # the command has ended
            while self.text != until and wait([self._screen], max(deadline - time.monotonic(), 0)):
                if not (data := os.read(self._screen, 65_536)):
                    break
                self.output += data

    def shows(self) -> Terminal:
        self.read(self.expected)
        assert self.text == self.expected
        return self

    def ends(self, code: int = 0, *, then: str = "") -> None:
        self.read()
        assert self.text == (self.expected + then).strip()
        assert self._process.wait(PATIENCE_SEC) == code

    def press_ctrl_c(self) -> None:
        os.write(self._screen, b"\x03")

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        os.close(self._screen)


def wait_until(project: Path, is_there: Callable[[StoreView], bool]) -> None:
    """Let the workers get there, as they do while a person types."""
    deadline = time.monotonic() + PATIENCE_SEC
    with SQLiteStore(project / "converge.db") as store:
        while not is_there(StoreView(store)):
            assert time.monotonic() < deadline
            time.sleep(0.05)


def have_started(view: StoreView) -> bool:
    published = DiscoveryService(view.store).query(DiscoveryQuery(), refresh_from_store=True)
    return len(published) == sum(len(node.agents) for node in view.nodes()) == 4


def notes_is(code: str) -> Callable[[StoreView], bool]:
    return lambda view: ("notes", 2, code) in [(task.id, task.attempt, view.why(task).code) for task in view.tasks()]


@pytest.mark.soak
def test_a_new_project_runs_explains_itself_and_survives_a_kill(tmp_path: Path) -> None:
    project, left = tmp_path / "shop", [*STEPS]
    with ExitStack() as stack:

        def enter(words: str, folder: Path = project) -> Terminal:
            command, expected = left.pop(0)
            assert words in command
            return stack.enter_context(closing(Terminal(command, expected, folder)))

        enter("init", tmp_path).ends()
        workers = enter("run", tmp_path).shows()
        wait_until(project, have_started)
        enter("submit add").ends()
        enter("submit count").ends(1)
        enter("submit watch").ends()
        enter("submit ad").ends()
        enter("why").ends()
        top = enter("top").shows()
        top.press_ctrl_c()
        top.expected = ""  # it restores the screen
        top.ends()

        enter("kill -9").ends()
        workers.ends(-signal.SIGKILL, then=LOG.format(project=project))
        workers = enter("run").shows()
        wait_until(project, notes_is("working"))
        enter("why").ends()

        enter("echo").ends()
        enter("retry").ends()
        wait_until(project, notes_is("completed"))
        workers.press_ctrl_c()
        workers.ends(130)
    assert left == []


@pytest.mark.soak
def test_a_reloading_run_in_two_processes_shows_only_what_its_reader_needs(tmp_path: Path) -> None:
    with closing(Terminal("converge init shop", STEPS[0][1], tmp_path)) as init:
        init.ends()
    project = tmp_path.resolve() / "shop"
    running = "add, count, watch, remind: running in 2 processes on sqlite:converge.db; stop with Ctrl-C"
    first = f"Watching the Python files and the config in {project}\n{running}"
    with closing(Terminal("converge run --reload --processes 2", first, project)) as workers:
        workers.shows()
        with closing(Terminal("""converge submit add '{"a": 2, "b": 3}' --wait 2>/dev/null""", "5", project)) as add:
            add.ends()
        workers.press_ctrl_c()
        workers.read()
        # On a busy machine the stop takes long enough to be announced.
        assert workers.text.removesuffix("\nWaiting for the run to stop; running tasks get [run] grace_sec") == first
