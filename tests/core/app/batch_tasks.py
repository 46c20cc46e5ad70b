"""Functions that note their effects in a ledger. A test imports a copy, which has its store and ledger beside it."""

import json
import logging
import os
import signal
import sys
import time
from contextvars import ContextVar
from pathlib import Path

from converge.app import App, emit
from converge.core.tools import current_call

HERE = Path(__file__).parent
app = App(f"sqlite:{HERE / 'jobs.db'}")
log = logging.getLogger("batch_tasks")
user = ContextVar("user", default=None)
region = ContextVar("region", default=None)
region.set("set on import")


def note(event):
    call = current_call()
    with (HERE / "ledger").open("a") as file:
        file.write(json.dumps([call.task_id, event, call.epoch, os.getpid()]) + "\n")


def noted(event):
    """Return the task, attempt and process of each such event."""
    lines = (HERE / "ledger").read_text().split("\n")[:-1] if (HERE / "ledger").exists() else []
    return [(task_id, *rest) for task_id, found, *rest in map(json.loads, lines) if found == event]


def wait_for(name):
    while not (HERE / name).exists():
        time.sleep(0.005)


@app.task
def act(kind: str, number: int, text: str = "") -> list:
    note("began")
    if kind == "slow":
        wait_for("gate")
    elif kind in ("hangs", "cancelled"):
        time.sleep(600)
    elif kind == "raises":
        raise ValueError(f"number {number}")
    elif kind == "kills":
        os.kill(os.getpid(), signal.SIGKILL)
    elif kind == "emits":
        emit([number, 0])
        emit([number, 1])
    elif kind == "logs":
        log.warning("number %d", number)
    elif kind == "awaits":
        number = negate.submit(-number).result()
    elif kind == "closes":
        sys.stdout.close()
    note("ended")
    return [number, text, current_call().task_id, current_call().once_key]


@app.task
def negate(number: int) -> int:
    note("negated")
    return -number


def spoil(rows, number):
    found = [user.get(), region.get(), json.dumps(rows)]
    user.set(number)
    rows[0]["tags"].append(number)
    rows.append({})
    return found


@app.task
def spoil_in_process(rows: list, number: int) -> list:
    return spoil(rows, number)


@app.task(isolation="thread", concurrency=1)
def spoil_in_thread(rows: list, number: int) -> list:
    return spoil(rows, number)


@app.task(concurrency=1)
async def spoil_on_loop(rows: list, number: int) -> list:
    return spoil(rows, number)
