"""The process of a plain task ends as a Python program does."""

import gzip
import sys

import pytest

from converge.runtime._processes import pool, worker
from tests.core.runtime.conftest import until
from tests.core.runtime.processes import buffering
from tests.core.runtime.processes.buffering import app

pytestmark = [
    pytest.mark.quick,
    pytest.mark.skipif(sys.platform != "linux", reason="the backend fork needs Linux"),
    pytest.mark.real_starts,
]
slow = pytest.mark.slow


@pytest.mark.parametrize("backend", ["fork", pytest.param("spawn", marks=slow)])
def test_a_stop_writes_what_a_task_has_buffered(tmp_path, monkeypatch, backend):
    monkeypatch.setenv("CONVERGE_RUN__TASK_PROCESSES__BACKEND", backend)
    app.run(buffering.buffer.submit(str(tmp_path)))
    for name in ("atexit", "finalize", "file", "log", "thread"):
        assert (tmp_path / name).read_text().strip() == "kept", name
    assert gzip.decompress((tmp_path / "gzip").read_bytes()) == b"kept"


@slow
async def test_an_idle_process_runs_its_handlers_when_it_is_retired(tmp_path, monkeypatch):
    monkeypatch.setattr(pool, "IDLE_SEC", 0.0)
    async with app:
        await buffering.buffer.submit(str(tmp_path))
        await until((tmp_path / "atexit").exists)


@slow
async def test_the_result_does_not_wait_for_the_handlers_of_a_replaced_process(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_RUN__TASK_PROCESSES__MAX_TASKS", "1")
    async with app:
        await buffering.wait_at_exit.submit(str(tmp_path))
        (tmp_path / "gate").touch()
    assert (tmp_path / "atexit").read_text() == "kept"


@slow
async def test_handlers_have_their_own_time_after_a_task_was_interrupted(tmp_path, monkeypatch):
    monkeypatch.setattr(worker, "CLEANUP_SEC", 0.4)
    async with app:
        handle = buffering.be_interrupted.submit(str(tmp_path))
        await until((tmp_path / "begun").exists)
        handle.cancel()
    assert (tmp_path / "atexit").read_text() == "kept"


@slow
def test_a_thread_and_a_handler_that_hang_hold_up_neither_the_stop_nor_other_handlers(tmp_path):
    app.run(buffering.hang_at_exit.submit(str(tmp_path)))
    assert (tmp_path / "atexit").read_text() == "kept"
