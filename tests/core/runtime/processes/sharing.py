"""Plain functions that share processes, for those processes to import."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from converge.app import App

app = App()


@app.task(name="shop.where")
def where() -> int:
    return os.getpid()


@app.task(isolation="thread")
def in_thread() -> int:
    return os.getpid()


def _hold(gate: Path) -> int:
    gate.with_suffix(".begun").touch()
    try:
        while not gate.exists():
            time.sleep(0.01)
    finally:
        gate.with_suffix(".cleaned").touch()
    return os.getpid()


@app.task
def hold(gate: Path) -> int:
    return _hold(gate)


@app.task(concurrency=1)
def hold_own(gate: Path) -> int:
    return _hold(gate)


@app.task
def countdown(depth: int) -> int:
    return countdown.submit(depth - 1).result() + 1 if depth else 0


@app.task
def wait_otherwise() -> None:
    handle = where.submit()
    while not handle.status().is_final:
        time.sleep(0.01)
    list(where.submit().stream())
    with ThreadPoolExecutor() as threads:
        threads.submit(lambda: where.submit().result()).result()
