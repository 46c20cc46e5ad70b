"""A signal gives running tasks their grace period, however the workers were started."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task, TaskState
from converge.extensions.storage.sqlite import SQLiteStore
from tests.e2e.conftest import wait_for

JOBS = """
import sys, time
from pathlib import Path
from converge.app import App

app = App("sqlite:tasks.db")

@app.task(concurrency=2)
def job(name: str, seconds: float) -> None:
    try:
        Path(name).touch()
        while not Path("signalled").exists():
            time.sleep(0.01)
        time.sleep(seconds)
    finally:
        Path(name + ".cleaned").touch()

if __name__ == "__main__":
    app.run(*[job.handle(each) for each in sys.argv[1:]])
"""
CONVERGE = Path(sys.executable).with_name("converge")


@pytest.mark.soak
@pytest.mark.parametrize(
    ("command", "number", "grace"),
    [
        ([CONVERGE, "run", "jobs.py"], signal.SIGINT, None),
        ([CONVERGE, "run", "jobs.py", "--processes", "2"], signal.SIGTERM, 21),  # longer than the watchdogs
        ([sys.executable, "jobs.py"], signal.SIGTERM, 21),
        ([sys.executable, "jobs.py", "long"], signal.SIGINT, None),
    ],
)
def test_a_short_task_finishes_and_a_long_one_cleans_up(tmp_path, command, number, grace):
    (tmp_path / "jobs.py").write_text(JOBS)
    environment = os.environ | ({} if grace is None else {"CONVERGE_RUN__GRACE_SEC": str(grace)})
    with SQLiteStore(tmp_path / "tasks.db") as store:
        tasks = TaskManager(store)
        for name, seconds in (("short", (grace or 5) - 3), ("long", 600)):
            tasks.submit(Task(name, inputs={"name": name, "seconds": seconds}, required_capabilities=["job"]))
        with subprocess.Popen(command, cwd=tmp_path, env=environment) as run:
            try:
                wait_for(lambda: (tmp_path / "short").exists() and (tmp_path / "long").exists(), "both tasks")
                run.send_signal(number)
                (tmp_path / "signalled").touch()
                assert run.wait(60) in (0, 130, -signal.SIGINT)
            finally:
                run.kill()
        assert [tasks.get_task(name).state for name in ("short", "long")] == [TaskState.COMPLETED, TaskState.PENDING]
    assert (tmp_path / "long.cleaned").exists()
