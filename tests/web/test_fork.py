"""An app that was used before a fork works in the child, and in the parent."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.real_starts

PROGRAM = Path(__file__).with_name("forking.py")


def check(folder, store_name, given_as):
    command = [sys.executable, "-W", "ignore:This process", PROGRAM, store_name, given_as]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=200)
    assert (done.stdout, done.stderr) == ("[0, 0, 0] 10", "")


def test_parent_and_child_each_use_a_named_store(tmp_path):
    check(tmp_path, "sqlite:tasks.db", "name")


@pytest.mark.soak
@pytest.mark.parametrize("given_as", ["name", "object"])
def test_parent_and_child_have_their_own_postgres_connections(tmp_path, postgres, given_as):
    check(tmp_path, f"{postgres.url}?schema=by_{given_as}", given_as)


@pytest.mark.soak
@pytest.mark.parametrize("store_name", ["file:tasks", "sqlite:tasks.db"])
def test_a_store_object_is_opened_again(tmp_path, store_name):
    check(tmp_path, store_name, "object")


OUTLIVING = """
import os, threading
from converge.app import App
app = App("sqlite:tasks.db")
@app.task
def job() -> None: ...
stop = threading.Event()
def submit():
    while not stop.is_set():
        job.submit()
job.submit()
(busy := threading.Thread(target=submit)).start()
has_written, parent_lives = os.pipe(), os.pipe()
if os.fork():
    os.close(has_written[1])
    stop.set(), busy.join(), os.read(has_written[0], 1)
    app.tasks.store.close()
else:
    job.submit()
    os.close(has_written[1]), os.close(parent_lives[1]), os.read(parent_lives[0], 1)
    last = job.submit()
    print(App("sqlite:tasks.db").tasks.get_task(last.id) is not None)
"""


def test_a_child_forked_during_a_write_keeps_using_sqlite_after_its_parent_has_closed_it(tmp_path):
    command = [sys.executable, "-W", "ignore:This process", "-c", OUTLIVING]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert (done.stdout, done.stderr) == ("True\n", "")
