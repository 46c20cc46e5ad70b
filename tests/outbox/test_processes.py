"""The outbox and the store on PostgreSQL, with two workers, and kill -9 on both sides of each commit.

A task has three commits: the caller's, the store's, and the delete of its row.
"""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from converge.coordination.task_manager import TaskManager
from converge.extensions.storage.postgres import PostgresStore
from converge.outbox import submit_in
from tests.e2e.conftest import wait_for
from tests.outbox.conftest import rows_of

pytestmark = pytest.mark.slow

CONFIG = """
[store]
use = "postgres"
url = { env = "DATABASE_URL" }

[outbox]
url = { env = "DATABASE_URL" }
interval_sec = 0.01
"""
WORKER = """
import os, signal
import psycopg
from converge.app import App
from converge.coordination.task_manager import TaskManager

app = App()
DIES = os.environ.get("DIES")
real_execute, real_submit_many = psycopg.Connection.execute, TaskManager.submit_many

def reach(point):
    if point == DIES:
        os.kill(os.getpid(), signal.SIGKILL)

def execute(self, statement, *args, **options):
    is_delete = str(statement).startswith("DELETE FROM converge_outbox")
    reach(is_delete and "before the delete")
    cursor = real_execute(self, statement, *args, **options)
    reach(is_delete and "after the delete")
    if str(statement).startswith("SELECT place") and not DIES and os.path.exists("../hold"):
        cursor.fetchall()  # leaves the rows to the worker that will die
    return cursor

def submit_many(self, tasks):
    reach("before the submit")
    task_ids = real_submit_many(self, tasks)
    reach("after the submit")
    return task_ids

psycopg.Connection.execute, TaskManager.submit_many = execute, submit_many

@app.task
async def confirm(customer: str, order: int) -> None:
    with open("../ran", "a") as file:
        file.write(f"{customer} {order}\\n")

@app.task
async def idle() -> None: ...
"""
CALLER = """
import os, signal, psycopg
from converge.outbox import submit_in

connection = psycopg.connect(os.environ["DATABASE_URL"])
submit_in(connection, "confirm", {"customer": "committed", "order": 0})
connection.commit()
submit_in(connection, "confirm", {"customer": "not-committed", "order": 0})
os.kill(os.getpid(), signal.SIGKILL)
"""
CUSTOMERS = ("ann", "bob", "cy")
POINTS = ("before the submit", "after the submit", "before the delete", "after the delete")


def test_exactly_the_committed_tasks_run_once_and_in_order(server, postgres, tmp_path):
    environment = os.environ | {"DATABASE_URL": server.url}
    ran = tmp_path / "ran"
    ran.touch()
    orders = []

    def start_worker(name, function, **variables):
        folder = tmp_path / name
        folder.mkdir()
        (folder / "shop.py").write_text(WORKER)
        (folder / "converge.toml").write_text(CONFIG)
        command = [sys.executable, "-m", "converge.cli", "run", "shop.py", "--only", function]
        worker = stack.enter_context(subprocess.Popen(command, cwd=folder, env=environment | variables))
        stack.callback(worker.kill)
        return worker

    def commit_orders(count):
        with postgres.transaction():
            for order in range(len(orders), len(orders) + count):
                orders.append(order)
                for customer in CUSTOMERS:
                    key = f"{customer} {order}" if order % 2 else None
                    submit_in(postgres, "confirm", {"customer": customer, "order": order}, session=customer, key=key)

    def wait_for_all():
        expected = len(orders) * len(CUSTOMERS) + 1
        wait_for(lambda: not rows_of(postgres) and len(ran.read_text().splitlines()) >= expected, "the tasks")

    with ExitStack() as stack:
        workers = [start_worker(name, "confirm") for name in ("first", "second")]
        caller = subprocess.run([sys.executable, "-c", CALLER], env=environment, check=False)
        assert caller.returncode == -signal.SIGKILL
        wait_for_all()

        # The worker that dies runs no task, as a task that loses its worker would rightly run again.
        for point in POINTS:
            (tmp_path / "hold").touch()
            commit_orders(4)
            assert start_worker(point.replace(" ", "-"), "idle", DIES=point).wait(60) == -signal.SIGKILL
            assert bool(rows_of(postgres)) == (point != "after the delete")
            (tmp_path / "hold").unlink()
            for _ in range(10):  # both workers race for these, and for what was left
                commit_orders(1)
            wait_for_all()
        assert [worker.poll() for worker in workers] == [None, None]

        with PostgresStore(server.url) as store:
            tasks = TaskManager(store).list_tasks(limit=1000)

    lines = [line.split() for line in ran.read_text().splitlines()]
    for customer in CUSTOMERS:
        assert [int(order) for name, order in lines if name == customer] == orders
    assert [name for name, _ in lines if name not in CUSTOMERS] == ["committed"]
    assert len(tasks) == len(lines)


def test_the_plugin_is_listed():
    command = [sys.executable, "-m", "converge.cli", "plugins", "list"]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    assert any("outbox" in line.split() and "converge-outbox" in line for line in lines)
