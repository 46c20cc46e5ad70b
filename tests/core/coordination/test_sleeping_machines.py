"""A pause goes on while a laptop sleeps, and setting a server's clock ends none."""

import os
import time
from types import SimpleNamespace

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core import clock as clock_module
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore

pytestmark = pytest.mark.quick

HOUR = 3_600.0
REALTIME, MONOTONIC, BOOTTIME, UPTIME_RAW = range(4)
# The clocks that each system has, those that go on during sleep, and the release of its kernel.
SYSTEMS = {
    "linux": ({"CLOCK_BOOTTIME": BOOTTIME}, {BOOTTIME}, "6.8.0-generic"),
    "macos": ({"CLOCK_UPTIME_RAW": UPTIME_RAW}, {MONOTONIC}, "24.1.0"),
    "windows": (None, {"time.monotonic"}, ""),
    "wsl": ({"CLOCK_BOOTTIME": BOOTTIME}, set(), "5.15.167.4-microsoft-standard-WSL2"),
    "docker-desktop": ({"CLOCK_BOOTTIME": BOOTTIME}, set(), "6.10.14-linuxkit"),
}


class Machine:
    """The clocks of a system, as `converge.core.clock` sees them."""

    def __init__(self, system, monkeypatch):
        constants, self._go_on, kernel = SYSTEMS[system]
        self._readings = dict.fromkeys([MONOTONIC, BOOTTIME, UPTIME_RAW, "time.monotonic"], 1_000.0)
        self._readings[REALTIME] = time.time()
        clocks = {"time": lambda: self._readings[REALTIME], "monotonic": lambda: self._readings["time.monotonic"]}
        if constants is not None:
            clocks |= {"clock_gettime": self._readings.get, "CLOCK_MONOTONIC": MONOTONIC, **constants}
        monkeypatch.setattr(clock_module, "time", SimpleNamespace(**clocks))
        monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(release=kernel), raising=False)

    def _advance(self, clocks, seconds):
        for clock in clocks:
            self._readings[clock] += seconds

    def sleep(self, seconds):
        self._advance({REALTIME, *self._go_on}, seconds)

    def set_forward(self, seconds):
        self._advance({REALTIME}, seconds)


def manager_with_pauses(store):
    """Return a running manager with a task that pauses for five hours, and one that pauses for a day."""
    tasks = TaskManager(store)
    tasks.submit(Task("soon", constraints={"delay_sec": 5 * HOUR}))
    tasks.submit(Task("tomorrow", constraints={"delay_sec": 24 * HOUR}))
    assert ready(tasks) == []
    return tasks


def ready(tasks):
    tasks.tick()
    tasks.poll()
    return [task_id for task_id in ("soon", "tomorrow") if tasks.claim("worker", task_id)]


@pytest.mark.parametrize("system", SYSTEMS)
def test_a_pause_goes_on_during_sleep(system, monkeypatch):
    machine = Machine(system, monkeypatch)
    tasks = manager_with_pauses(MemoryStore())
    machine.sleep(8 * HOUR)
    tasks.tick()
    assert tasks.due_in() == 0
    assert ready(tasks) == ["soon"]


@pytest.mark.parametrize("system", SYSTEMS)
def test_a_worker_that_starts_after_the_sleep_counts_it_too(system, monkeypatch):
    machine = Machine(system, monkeypatch)
    store = MemoryStore()
    manager_with_pauses(store)
    machine.sleep(8 * HOUR)
    assert ready(TaskManager(store)) == ["soon"]


@pytest.mark.parametrize("system", ["linux", "macos", "windows"])
def test_a_clock_that_is_set_forward_ends_no_pause(system, monkeypatch):
    machine = Machine(system, monkeypatch)
    tasks = manager_with_pauses(MemoryStore())
    machine.sleep(HOUR)
    machine.set_forward(48 * HOUR)
    assert ready(tasks) == []
