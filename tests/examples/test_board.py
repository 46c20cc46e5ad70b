"""examples/board decides alike on one machine, and on three that are replaced during its votes."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest
from local_postgres import LocalPostgres

from converge.app import App
from converge.coordination.ballots import PoolBallots
from converge.coordination.pool_manager import PoolManager
from converge.core.task import Task

EXAMPLE = Path(__file__).parents[2] / "examples" / "board"
RELEASES = [{"release": "1.1", "failing_tests": 3, "advisories": 1}, {"release": "1.2", "licensed": False}]
WATCHED = """
import asyncio, json, os, pathlib
import board_models

shared, judge, vote = pathlib.Path(os.environ["SHARED"]), board_models.judge, Counsel.vote

def note(name):
    with (shared / "asked").open("a") as file:
        file.write(json.dumps([name, os.getpid()]) + "\\n")

async def watched_judge(prompt, fact):
    note("security" if fact == "advisories" else "quality")
    while fact == "advisories" and not (shared / "go").exists():
        await asyncio.sleep(0.05)
    return await judge(prompt, fact)

board_models.judge = watched_judge
Counsel.vote = lambda *args: note("counsel") or vote(*args)
"""


def run_alone(folder):
    shutil.copytree(EXAMPLE, folder)
    return subprocess.check_output([sys.executable, "board.py"], cwd=folder, text=True, timeout=120)


@pytest.mark.soak
def test_it_prints_what_its_readme_shows(tmp_path):
    assert f"$ python board.py\n{run_alone(tmp_path / 'alone')}```" in (EXAMPLE / "README.md").read_text()


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.mark.soak
def test_three_machines_are_replaced_by_empty_ones_during_open_votes(tmp_path):
    expected = run_alone(tmp_path / "alone").splitlines()[1:]
    (log := tmp_path / "asked").touch()
    with ExitStack() as stack:
        url = stack.enter_context(LocalPostgres()).url
        tasks = App(url).tasks
        store = stack.enter_context(tasks.store)
        pools = PoolManager(store)

        def start(name):
            folder = shutil.copytree(EXAMPLE, tmp_path / name, ignore=shutil.ignore_patterns(".converge"))
            with (folder / "board.py").open("a") as file:
                file.write(WATCHED)
            keys = len(store.list("agent-key:"))
            command = [sys.executable, "-m", "converge.cli", "run", "board.py"]
            environment = os.environ | {"CONVERGE_STORE": url, "SHARED": str(tmp_path)}
            process = stack.enter_context(subprocess.Popen(command, cwd=folder, env=environment))
            stack.callback(process.kill)
            until(lambda: process.poll() is not None or len(store.list("agent-key:")) >= keys + 3)
            assert process.poll() is None
            return folder, process

        def asked():
            return [json.loads(line) for line in log.read_text().split("\n")[:-1]]

        def ballots():
            return [PoolBallots(pools).get(key.removeprefix("ballot:")) for key in store.list("ballot:")]

        machines = [start(f"old-{number}") for number in range(3)]
        reviews = [Task(objective="review", inputs=each, required_capabilities=["review"]) for each in RELEASES]
        for task in reviews:
            tasks.submit(task)
        until(lambda: [len(each.votes) for each in ballots()] == [2, 2] and "security" in dict(asked()))

        thinking = {pid for name, pid in asked() if name == "security"}
        machines.sort(key=lambda machine: machine[1].pid in thinking)  # a clean stop would wait for that model
        for number, how in enumerate([signal.SIGTERM, signal.SIGKILL, signal.SIGKILL]):
            folder, process = machines[number]
            process.send_signal(how)
            process.wait(90)
            shutil.rmtree(folder)
            start(f"new-{number}")
        assert [(len(each.votes), each.is_closed) for each in ballots()] == [(2, False)] * 2

        (tmp_path / "go").touch()
        until(lambda: all(tasks.get_task(task.id).state.is_final for task in reviews))
        assert [tasks.get_task(task.id).result for task in reviews] == expected
        counts = Counter(name for name, _ in asked())
        assert (counts["counsel"], counts["quality"], len(ballots())) == (2, 2, 2)
        assert counts["security"] > 2, "a model call was lost with its machine"
