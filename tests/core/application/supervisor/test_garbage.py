"""`converge run` lets the garbage collector pause, but not for a program that leaves cycles or has own thresholds."""

import gc
import os
import subprocess
import sys
import weakref

import pytest

from converge.application._supervisor import garbage
from converge.application._supervisor.garbage import rarer_collections
from tests.e2e.conftest import wait_for

pytestmark = pytest.mark.real_starts

USUAL = garbage._USUAL_FIRST
PROGRAM = """
import gc
import subprocess
import sys

from converge.app import App

app = App("sqlite:jobs.db")
{setup}


@app.task
async def threshold(number: int) -> int:
    return gc.get_threshold()[0]


if __name__ == "__main__":
    handles = list(threshold.submit_many(range(9000)))
    with subprocess.Popen([sys.executable, "-m", "converge.cli", "run", "jobs.py", *sys.argv[1:]]) as worker:
        try:
            print(max(handle.result(60) for handle in handles))
        finally:
            worker.terminate()
"""


@pytest.fixture(autouse=True)
def pythons_thresholds():
    before = gc.get_threshold()
    gc.set_threshold(USUAL, 10, 10)
    gc.collect(1)  # what earlier tests have left would count as this test's garbage
    yield
    gc.set_threshold(*before)


@pytest.fixture
def long_pauses(monkeypatch):
    monkeypatch.setattr(garbage, "_CHECK_SEC", 0.5)


@pytest.fixture
def end_pause(monkeypatch):
    """Hold each pause until the test calls this function, which lets the memory grow."""
    memory = 1000

    def has_ended_after_growth():
        nonlocal memory
        memory *= 2
        return not is_paused()

    monkeypatch.setattr(garbage, "_CHECKS", 10**4)
    monkeypatch.setattr(garbage, "_peak_memory", lambda: memory)
    return lambda: wait_for(has_ended_after_growth, "the end of the pause")


def is_paused():
    return gc.get_threshold()[0] == garbage._PAUSE_FIRST


def collect_nothing(times=2 * garbage._EMPTY_COLLECTIONS):
    for _ in range(times):
        gc.collect(0)


def test_a_pause_ends_by_itself_and_the_next_empty_collection_begins_another(monkeypatch):
    monkeypatch.setattr(garbage, "_CHECKS", 1)
    seen = []

    def note(phase, _):
        seen.append(is_paused())

    with rarer_collections():
        gc.callbacks.append(note)
        try:
            collect_nothing()
            assert any(seen)
            wait_for(lambda: not is_paused(), "the end of the pause")
            collect_nothing(1)
            assert seen[-1]
        finally:
            gc.callbacks.remove(note)


def test_a_pause_ends_early_when_the_memory_grows(end_pause):
    with rarer_collections():
        collect_nothing()
        assert is_paused()
        end_pause()
        assert not is_paused()


def test_a_cycle_that_has_grown_old_is_found_soon_after_a_pause(end_pause):
    class Cycle:
        def __init__(self):
            self.itself = self

    with rarer_collections():
        collect_nothing()
        assert is_paused()
        gc.collect(1)  # so that the middle generation is not due by itself
        old = Cycle()
        reference = weakref.ref(old)
        gc.collect(0)
        del old
        end_pause()
        _ = [[] for _ in range(2 * USUAL)]  # enough for one collection
        assert reference() is None


def test_the_collector_never_pauses_while_it_finds_garbage(long_pauses):
    with rarer_collections():
        for _ in range(5):
            cycle = []
            cycle.append(cycle)
            del cycle
            collect_nothing(garbage._EMPTY_COLLECTIONS - 1)
            assert not is_paused()


def test_much_garbage_in_a_full_collection_delays_the_next_pause(long_pauses):
    gc.collect()
    with rarer_collections():
        cycles = [[] for _ in range(100)]
        for cycle in cycles:
            cycle.append(cycles)
        del cycle, cycles
        gc.collect()
        collect_nothing(90)
        assert not is_paused()
        collect_nothing(garbage._MOST_EMPTY_COLLECTIONS)
        assert is_paused()


def test_the_end_of_the_run_leaves_the_collector_as_it_was(long_pauses):
    callbacks = [*gc.callbacks]
    with rarer_collections():
        collect_nothing()
        assert is_paused()
    collect_nothing()
    assert (gc.get_threshold()[:2], gc.callbacks) == ((USUAL, 10), callbacks)


@pytest.mark.parametrize("thresholds", [(900, 10), (USUAL, 50), (0, 10)], ids=["first", "second", "off"])
def test_the_thresholds_of_a_program_stay(thresholds, long_pauses):
    gc.set_threshold(*thresholds)
    with rarer_collections():
        collect_nothing()
        assert gc.get_threshold()[:2] == thresholds


def test_a_threshold_that_is_set_during_a_pause_stays(long_pauses):
    with rarer_collections():
        collect_nothing()
        gc.set_threshold(900)
    assert gc.get_threshold()[:2] == (900, 10)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_child_that_is_forked_during_a_pause_collects_as_usual(long_pauses):
    with rarer_collections():
        collect_nothing()
        assert is_paused()
        if not (child := os.fork()):
            collect_nothing()
            os._exit(is_paused())
    assert os.waitpid(child, 0)[1] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "processes", "highest"),
    [
        ("", 1, 20_000),
        pytest.param("", 2, 20_000, marks=pytest.mark.soak),
        ("gc.set_threshold(900)", 1, 900),
    ],
    ids=["one process", "two processes", "own threshold"],
)
def test_a_run_with_a_full_queue_pauses_the_collector(tmp_path, setup, processes, highest):
    (tmp_path / "jobs.py").write_text(PROGRAM.format(setup=setup))
    command = [sys.executable, "jobs.py", "--processes", str(processes)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout == f"{highest}\n", done.stderr
