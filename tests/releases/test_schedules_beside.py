"""Stored schedules are refused beside 0.4, which would neither run nor erase them, and then keep it out."""

import signal
import sys
import time
from contextlib import closing

import pytest

from tests.releases.deployment import PATIENCE_SEC, Side
from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    assert_refuses_the_store,
    beside_0_4,
    effects_in,
    stored,
)

pytestmark = [*SIDE_BY_SIDE, beside_0_4, pytest.mark.parametrize("kind", ["sqlite", "postgres"])]

SCHEDULES = """
from converge.app import current_call

@app.task
async def ring(name: str) -> None:
    do(name, current_call().scheduled_at.isoformat())

@app.task(isolation="process")
def set_in_process() -> None:
    ring.schedule("process").set(1, "process")

@app.step
async def set_two() -> None:
    ring.schedule("step").set(1, "step")
    ring.schedule("deleted").set("@yearly", "deleted")
    ring.schedule("deleted").delete()

@app.workflow
async def set_in_step() -> None:
    await set_two()
"""
SET_OUTSIDE = "import jobs; jobs.ring.schedule('outside').set(1, 'outside')"


def wait_for_runs(file, count):
    deadline = time.monotonic() + PATIENCE_SEC
    while not file.exists() or len(effects_in(file)) < count:
        assert time.monotonic() < deadline, f"{file.stem} has not run {count} times"
        time.sleep(0.1)
    return [at for at, _side in effects_in(file)]


def test_schedules_are_refused_beside_0_4_and_then_run_once_on_two_workers(old, new, address, tmp_path):
    new.add_to_program(SCHEDULES)
    old.start_worker()
    assert "stored schedules cannot be used while process" in new.run("-c", SET_OUTSIDE).stdout
    new.start_worker()
    for function in ("set_in_process", "set_in_step"):
        failed = new.run("-c", f"import jobs; jobs.{function}.submit().result({PATIENCE_SEC})")
        assert "stored schedules cannot be used while process" in failed.stdout
    assert stored(address, "task-schedule") == {}

    old.end_worker()
    for function in ("set_in_process", "set_in_step"):
        assert new.converge("submit", function).returncode == 0
    for name in ("process", "step"):
        wait_for_runs(tmp_path / f"{name}.effects", 1)
    assert sorted(record["name"] for record in stored(address, "task-schedule:").values()) == ["process", "step"]
    assert_refuses_the_store(old)

    for name in ("process", "step"):  # so that only the next write wakes the workers
        assert new.converge("schedules", "delete", "ring", name).returncode == 0
    (tmp_path / "second").mkdir()
    with closing(Side("new", sys.executable, address, tmp_path / "second")) as second:
        second.add_to_program(f"{SCHEDULES}\nSHARED = SHARED.parent")
        second.start_worker()
        assert new.run("-c", SET_OUTSIDE).returncode == 0
        times = wait_for_runs(tmp_path / "outside.effects", 5)
        assert len(times) == len({*times})
        new.end_worker(signal.SIGKILL)
        wait_for_runs(tmp_path / "outside.effects", len(times) + 3)
    assert new.converge("store", "check").returncode == 0
