"""The thread in which a coroutine's submits and waits run: it outlasts a pause, but not a minute or its app."""

import asyncio
import gc
import threading
import weakref

import pytest

from converge.app import App, _background
from tests.e2e.conftest import wait_for


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch):
    monkeypatch.setattr(_background, "_CHECK_SEC", 0.005)


async def double(n: int) -> int:
    return 2 * n


def submit_and_wait(function):
    """Await a task that nobody runs, briefly. Return the threads that this has started."""

    async def use():
        handle = await function.submit(1).stored()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(handle, 0.05)

    before = set(threading.enumerate())
    asyncio.run(use())
    return [thread for thread in set(threading.enumerate()) - before if thread.name == "converge-client"]


def test_a_submit_after_a_pause_starts_no_thread(tmp_path):
    function = App(f"sqlite:{tmp_path}/jobs.db").task(double)
    (thread,) = submit_and_wait(function)
    thread.join(0.1)  # twenty checks
    assert thread.is_alive()
    assert submit_and_wait(function) == []


def test_the_thread_ends_after_its_idle_time_and_a_submit_starts_another(tmp_path, monkeypatch):
    function = App(f"sqlite:{tmp_path}/jobs.db").task(double)
    (thread,) = submit_and_wait(function)
    monkeypatch.setattr(_background, "_IDLE_SEC", 0.02)
    thread.join(30)
    assert not thread.is_alive()
    monkeypatch.setattr(_background, "_IDLE_SEC", 60)
    assert len(submit_and_wait(function)) == 1


def test_the_thread_of_a_dropped_app_ends_at_once_and_frees_the_store(tmp_path):
    app = App(f"sqlite:{tmp_path}/jobs.db")
    (thread,) = submit_and_wait(app.task(double))
    store = weakref.ref(app.tasks.store)
    del app

    def is_freed():
        gc.collect()
        return store() is None

    wait_for(is_freed, "the end of the store")
    thread.join(30)
    assert not thread.is_alive()
