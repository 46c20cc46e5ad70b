"""Tools that Dask workers import."""

import json
import os
import time
from pathlib import Path
from typing import NamedTuple

from converge.core.errors import ToolParameterError
from converge.core.tools import current_call, tool


class Run(NamedTuple):
    once_key: str
    process_id: int


def runs(folder):
    """Return the runs of `record` in this folder."""
    file = Path(folder, "runs")
    return [Run(*json.loads(line)) for line in file.read_text().splitlines()] if file.exists() else []


def open_gate(folder):
    Path(folder, "gate").touch()


@tool
def process_id() -> int:
    return os.getpid()


@tool
def record(folder: str, waits: bool = False) -> str:
    """Note this run in `folder`. If it `waits`, it ends only after `open_gate`."""
    with Path(folder, "runs").open("a") as file:
        file.write(json.dumps([current_call().once_key, os.getpid()]) + "\n")
    deadline = time.monotonic() + 60
    while waits and not Path(folder, "gate").exists() and time.monotonic() < deadline:
        time.sleep(0.01)
    return "recorded"


@tool
def crash(text: str) -> None:
    raise LookupError(text)


@tool
def pay(euros: int) -> str:
    if euros == 70:
        raise ToolParameterError("70 is not payable")
    return f"paid {euros} to {current_call().user} in process {os.getpid()}"


@tool(approval=True)
def record_if_approved(folder: str) -> str:
    return record(folder)


@tool(timeout_sec=1)
def record_in_a_second(folder: str) -> str:
    return record(folder, waits=True)


@tool
async def async_process_id() -> int:
    return os.getpid()


@tool(isolation="thread")
def thread_process_id() -> int:
    return os.getpid()
