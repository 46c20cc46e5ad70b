"""`converge run hello.py` runs the functions of a program, as `[[agents]] function = …` does from a configuration."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
lazy from collections.abc import Iterator
lazy from pathlib import Path

import pytest

from tests.cli.test_run import run

PROGRAM = """
import os
from converge.app import App, Worker

app = App()


@app.task
async def pid() -> int:
    return os.getpid()


@app.task
def twice(text: str) -> str:
    return join.submit([text, text]).result(30)


@app.task
async def join(texts: list[str]) -> str:
    return "".join(texts)


@app.agent
async def clerk(question: str) -> str:
    return await twice.submit(question)


class Reverser(Worker):
    capabilities = ["turn"]

    async def work(self, task):
        return task.inputs["text"][::-1]


reverse = app.add("reverse", Reverser)


def shout(text: str) -> str:
    return text.upper()
"""
CLIENT = """
import asyncio
from converge.app import App
from hello import app, clerk, pid

async def main():
    async with app:
        pids = set()
        while len(pids) < 2:
            pids.update(await asyncio.gather(*(pid.submit() for _ in range(10))))
        print(await clerk.ask("ab"))

asyncio.run(main())
"""
SUBMIT = """
import sys
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore

tasks = TaskManager(SQLiteStore(sys.argv[1]))
for name in sys.argv[2:]:
    task = Task(objective=name, inputs={"text": "abc"}, required_capabilities=[name])
    print(tasks.wait(tasks.submit(task), 30).result)
"""


@pytest.fixture
def program(tmp_path: Path) -> Path:
    (tmp_path / "hello.py").write_text(PROGRAM)
    return tmp_path


@contextmanager
def running(folder: Path, *arguments: str, says: str, left_out: str = "") -> Iterator[None]:
    """`converge run` while the block runs; `says` is all that it says, but for how to stop it."""
    command = [sys.executable, "-m", "converge.cli", "run", *arguments]
    with subprocess.Popen(command, cwd=folder, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield
        finally:
            process.send_signal(signal.SIGTERM)
            said = process.communicate(timeout=60)[1]
        *notes, first = said.splitlines()
        assert [note.rpartition(": ")[2] for note in notes] == ([left_out] if left_out else [])
        assert (process.returncode, first) == (130, f"{says}; stop with kill {process.pid}")


def python(folder: Path, *arguments: str) -> str:
    environ = {**os.environ, "CONVERGE_STORE": "sqlite:tasks.db"}
    done = subprocess.run(
        [sys.executable, "-c", *arguments], cwd=folder, env=environ, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.soak
def test_a_program_runs_in_as_many_processes_as_wanted_until_it_is_stopped(program: Path) -> None:
    says = "pid, twice, join, clerk, reverse: running in 2 processes on sqlite:tasks.db"
    with running(program, "hello.py", "--store", "sqlite:tasks.db", "--processes", "2", says=says):
        assert python(program, CLIENT) == "abab\n"
        assert python(program, SUBMIT, "tasks.db", "reverse") == "cba\n"


@pytest.mark.soak
def test_a_configuration_names_functions_with_and_without_a_decorator_and_workers(program: Path) -> None:
    (program / "converge.toml").write_text(
        '[store]\nuse = "sqlite"\npath = "tasks.db"\n'
        '[[agents]]\nfunction = "hello:shout"\nconcurrency = 3\n[[agents]]\nfunction = "hello:join"\n'
        '[[agents]]\nclass = "hello:Reverser"\n'
    )
    with running(
        program, says="shout, join, reverser: running on sqlite:tasks.db", left_out="pid, twice, clerk, reverse"
    ):
        assert python(program, SUBMIT, "tasks.db", "shout", "turn") == "ABC\ncba\n"


def test_a_mistake_is_one_line(program: Path) -> None:
    (program / "hello.py").write_text(PROGRAM + "app.run(clerk.ask('x'))")
    done = run(program, "hello.py")
    assert (done.returncode, done.stderr.count("\n")) == (2, 1), done.stderr
    assert "hello.py: put the lines that start it, such as app.run(...), under `if __name__ ==" in done.stderr
