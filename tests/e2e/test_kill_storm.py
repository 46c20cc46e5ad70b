"""`converge run` is killed again and again: while it migrates the store of a release, and while it works."""

import os
import random
import signal
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, suppress

import pytest
from local_postgres import LocalPostgres

from converge.application import named_store
from converge.core._migrations.records import CLIENT_MIGRATIONS
from converge.core._store.format import format_of
from converge.core._store.records import Follower
from converge.network.nodes import NodeDirectory
from scripts import add_release
from tests.e2e.conftest import wait_for
from tests.thorough import THOROUGH

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]

TASKS, KILLS = (4000, 16) if THOROUGH else (1200, 4)
PROGRAM = """
import asyncio, sys, uuid
from converge.app import App

app = App()

def run(number):
    line = f"{number} {uuid.uuid4()}"
    with open("runs", "a") as log:
        log.write(line + "\\n")
    return line

@app.task(retries=20, backoff=0.1)
def plain(number: int, padding: str) -> str:
    return run(number)

@app.task
async def coroutine(number: int, padding: str) -> str:
    return run(number)

def submit(count):
    for number in range(count):
        (plain if number % 2 else coroutine).submit(number, "" if number % 7 else "x" * 5000)
"""


@pytest.fixture(scope="module")
def released_python(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    add_release.export("e48f21c", folder / "source")
    return add_release.install(folder / "source", folder / "environment")


def kill(run):
    if run.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(run.pid, signal.SIGKILL)
        assert run.wait() == -signal.SIGKILL, "the run had ended by itself"


class Results:
    """Follows the completed tasks, none of which may change again."""

    def __init__(self, store):
        self.follower, self.tasks = Follower(store, "task:"), {}

    def count(self):
        for key, task, _ in self.follower.poll()[1]:
            assert task["state"] != "failed", task
            if task["state"] == "completed" or key in self.tasks:
                assert self.tasks.setdefault(key, task) == task
        return len(self.tasks)


@pytest.mark.parametrize("kind", ["sqlite", "file", "postgres"])
def test_no_task_is_lost_or_completed_twice(kind, released_python, tmp_path):
    (tmp_path / "storm.py").write_text(PROGRAM)
    chance = random.Random(kind)
    with ExitStack() as stack:
        server = stack.enter_context(LocalPostgres()) if kind == "postgres" else None
        name = server.url if server else f"{kind}:{tmp_path / 'store'}"
        place = {"cwd": tmp_path, "env": {**os.environ, "CONVERGE_STORE": name}}
        subprocess.run([released_python, "-c", f"import storm; storm.submit({TASKS})"], check=True, **place)
        store = stack.enter_context(named_store(name).open(create=False))
        keys, results = store.list("task:"), Results(store)

        def start(side=0):
            """Each side has keys of its own, or one run would wait for the other to end."""
            command = [sys.executable, "-m", "converge.cli", "run", "storm.py", "--set", f"run.state=side-{side}"]
            run = subprocess.Popen(command, start_new_session=True, **place)
            stack.callback(kill, run)
            return run

        def restart_server():
            if server:
                server.crash()
                server.start()

        formats = []
        for _ in range(2):
            cursor, run = store.changes()[0], start()
            wait_for(
                lambda cursor=cursor: (
                    max(store.versions_of(keys[:50]).values()) > cursor or format_of(store) >= CLIENT_MIGRATIONS
                ),
                "a step of the migration",
            )
            kill(run)
            restart_server()
            formats.append(format_of(store))
        assert formats[0] < CLIENT_MIGRATIONS, "the migration was over before the kill"

        runs = [start(0), start(1)]
        for number in range(KILLS):
            wanted = min(TASKS, results.count() + chance.randrange(1, TASKS // KILLS // 2))
            wait_for(lambda wanted=wanted: results.count() >= wanted, "more results")
            kill(runs.pop(0))
            if server and number % 3 == 0:  # a run that finds no server at its start exits
                wait_for(
                    lambda: runs[0].pid in {node.process_id for node in NodeDirectory(store).nodes()}, "the other run"
                )
                restart_server()
            runs.append(start(number % 2))
        wait_for(lambda: results.count() == TASKS, "all results", 300)

        assert sorted(results.tasks) == keys
        assert len({task["assigned_to"] for task in results.tasks.values()}) == 4, "two functions on two sides"
        assert {key: task for key, task, _ in store.changes(0, "task:")[1]} == results.tasks
        assert store.lanes("task:").counts("") == {"ended/completed": TASKS}
        assert [*store.check()] == []
    lines = {*(tmp_path / "runs").read_text().splitlines()}
    calls = Counter(line.split()[0] for line in lines)
    for task in results.tasks.values():
        events = Counter(entry[1] for entry in task["history"])
        assert task["result"] in lines
        assert events["completed"] == 1
        assert calls.pop(task["result"].split()[0]) <= events["claimed"], "it ran more often than it was claimed"
