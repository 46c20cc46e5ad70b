"""The parts the loop waits with: inbox, scheduler, threads, watch, and calls of user code."""

import asyncio
import contextvars
import gc
import logging
import pickle
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from typing import Any
lazy from collections.abc import Iterator
lazy from pathlib import Path

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core._store import notices
from converge.core._user_code import (
    as_exception,
    backoff,
    call_in_thread,
    call_user_code,
    call_with_timeout,
    describe,
)
from converge.core.agent import Agent
from converge.core.errors import CallFailed
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.plugins import default_manager
from converge.runtime._inbox import DEFAULT_INBOX_SIZE, Inbox
from converge.runtime.loop import Inbox as InboxOfLoop
from converge.runtime.node import Node
from converge.runtime.scheduler import Scheduler
from tests.core.runtime.conftest import PATIENCE_SEC, until
lazy from converge.core.store import VersionedStore

# -- Inbox


async def test_an_inbox_gives_the_oldest_first_in_batches() -> None:
    inbox = Inbox()
    messages = [Message(payload={"n": n}) for n in range(12)]
    for message in messages:
        await inbox.push(message)
    assert len(inbox) == 12
    assert inbox.poll() == messages[:10]
    assert inbox.poll(1) == messages[10:11]
    assert (inbox.poll(0), inbox.poll(), inbox.poll()) == ([], messages[11:], [])
    assert InboxOfLoop is Inbox


async def test_a_full_inbox_makes_the_pusher_wait_until_there_is_room() -> None:
    inbox = Inbox(1)
    await inbox.push(Message())
    push = asyncio.create_task(inbox.push(Message()))
    await asyncio.sleep(0)
    assert not push.done()
    assert len(inbox.poll()) == 1
    await push
    assert (len(inbox), inbox.dropped) == (1, 0)


async def test_a_full_inbox_may_drop_the_new_message_and_counts_it() -> None:
    inbox, first = Inbox(1, drop_when_full=True), Message(payload={"n": 1})
    for message in (first, Message(), Message()):
        await inbox.push(message)
    assert (inbox.dropped, inbox.poll()) == (2, [first])


async def test_an_inbox_is_bounded_by_default() -> None:
    inbox = Inbox(drop_when_full=True)
    for _ in range(DEFAULT_INBOX_SIZE + 1):
        await inbox.push(Message())
    assert (len(inbox), inbox.dropped) == (DEFAULT_INBOX_SIZE, 1)


@pytest.mark.parametrize("maxsize", [0, -1])
def test_an_inbox_without_room_is_refused(maxsize: int) -> None:
    with pytest.raises(ValueError, match="an inbox holds at least one message"):
        Inbox(maxsize)


async def test_pushers_take_turns_and_one_that_is_cancelled_adds_nothing_and_holds_up_nobody() -> None:
    inbox, messages = Inbox(1), [Message(payload={"n": n}) for n in range(4)]
    await inbox.push(messages[0])
    first, second, third = (asyncio.create_task(inbox.push(message)) for message in messages[1:])
    await asyncio.sleep(0)
    second.cancel()  # while it waits
    assert inbox.poll() == [messages[0]]
    first.cancel()  # when it has been woken, but has not run yet
    await asyncio.wait_for(third, PATIENCE_SEC)
    assert inbox.poll() == [messages[3]]
    assert (first.cancelled(), second.cancelled(), len(inbox)) == (True, True, 0)


async def test_room_for_many_wakes_as_many_pushers() -> None:
    inbox, messages = Inbox(2), [Message(payload={"n": n}) for n in range(5)]
    pushes = [asyncio.create_task(inbox.push(message)) for message in messages]
    await asyncio.sleep(0)
    assert inbox.poll() == messages[:2]
    await asyncio.sleep(0)
    assert [push.done() for push in pushes] == [True] * 4 + [False]
    assert inbox.poll(1) == messages[2:3]
    await pushes[4]
    assert inbox.poll() == messages[3:]


# -- Scheduler


async def test_a_notice_given_before_the_wait_is_kept_and_taken_once() -> None:
    scheduler = Scheduler()
    scheduler.notify()
    scheduler.notify()
    assert await scheduler.wait_for_work(0) is True
    assert await scheduler.wait_for_work(0) is False


async def test_a_waiting_loop_is_woken_from_here_and_from_any_thread() -> None:
    scheduler = Scheduler()
    for wake in (scheduler.notify, lambda: threading.Thread(target=scheduler.notify).start()):
        waiting = asyncio.create_task(scheduler.wait_for_work(PATIENCE_SEC))
        await asyncio.sleep(0)
        wake()
        assert await waiting is True


async def test_no_notice_of_many_threads_is_lost() -> None:
    scheduler, given = Scheduler(), threading.Semaphore(0)

    def give() -> None:
        given.release()
        scheduler.notify()

    with ThreadPoolExecutor(4) as threads:
        for _ in range(300):
            threads.submit(give)
            assert await scheduler.wait_for_work(PATIENCE_SEC)


def test_a_notice_after_the_event_loop_has_closed_is_no_error() -> None:
    scheduler = Scheduler()
    asyncio.run(scheduler.wait_for_work(0))
    worker = threading.Thread(target=scheduler.notify)
    worker.start()
    worker.join()
    scheduler.notify()


# -- threads


async def test_a_node_has_one_store_thread_that_ends_with_it() -> None:
    node = Node()
    with pytest.raises(RuntimeError, match="this node is closed"):
        await node.run(len, [])
    for _ in range(2):
        async with node:
            threads = {await node.run(threading.current_thread) for _ in range(3)}
            with pytest.raises(RuntimeError, match="this node is open already"):
                await node.__aenter__()
            assert await node.run(len, [1]) == 1
        (thread,) = threads
        await asyncio.to_thread(thread.join, PATIENCE_SEC)
        assert not thread.is_alive()


@pytest.mark.parametrize("error", [ValueError("x"), StopIteration(), SystemExit(1), KeyboardInterrupt()], ids=repr)
async def test_what_a_call_in_a_thread_raises_comes_out_where_it_is_awaited(error: BaseException) -> None:
    def fail() -> None:
        raise error

    expected = type(error) if type(error) is ValueError else CallFailed
    async with asyncio.timeout(PATIENCE_SEC), Node() as node:
        with pytest.raises(expected) as of_store:
            await node.run(fail)
        with pytest.raises(expected) as of_own:
            await call_in_thread("failing", fail)
    for raised in (of_store.value, of_own.value):
        assert raised is error or raised.__cause__ is error


async def test_a_call_in_its_own_thread_is_a_daemon_with_a_name_and_the_context_of_the_caller() -> None:
    name = contextvars.ContextVar[str]("name")
    name.set("caller")

    def look() -> tuple[str, bool, str]:
        thread = threading.current_thread()
        return thread.name, thread.daemon, name.get()

    assert await call_in_thread("looking", look) == ("looking", True, "caller")


def test_a_call_that_outlives_its_event_loop_ends_quietly() -> None:
    released, ended = threading.Event(), threading.Event()

    def hang() -> None:
        released.wait(PATIENCE_SEC)

    async def give_up() -> threading.Thread:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await call_in_thread("outliving", hang)
        return next(thread for thread in threading.enumerate() if thread.name == "outliving")

    thread = asyncio.run(give_up())
    released.set()
    thread.join(PATIENCE_SEC)  # an error in it would fail this test as an unhandled thread exception
    assert not thread.is_alive()
    assert not ended.is_set()


# -- following tasks


async def test_a_node_forgets_the_managers_it_followed() -> None:
    tasks = TaskManager()
    async with Node() as node:
        node.tasks(tasks)
    gone = weakref.ref(tasks)
    del tasks
    gc.collect()
    assert gone() is None
    assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("converge")]


async def test_a_watch_goes_on_after_the_store_has_failed(caplog: pytest.LogCaptureFixture) -> None:
    class Moody(TaskManager):
        failures = 2

        def poll(self) -> bool:
            if self.failures:
                self.failures -= 1
                raise OSError("away")
            return super().poll()

    store = MemoryStore()
    tasks, told = Moody(store), list[bool]()
    tasks.add_listener(lambda: told.append(True))
    async with Node() as node:
        node.tasks(tasks)
        TaskManager(store).submit(Task())
        await until(lambda: told)
    assert [record.levelno for record in caplog.records] == [logging.ERROR] * 2


@pytest.fixture(params=["memory", "sqlite", "file"])
def stores(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[VersionedStore, VersionedStore]]:
    """One store, opened twice."""
    if request.param == "memory":
        store = MemoryStore()
        yield store, store
        return
    make = default_manager().find("store", request.param)
    with make(tmp_path / "store") as one, make(tmp_path / "store") as other:
        yield one, other


async def test_a_watch_of_a_silent_store_asks_hardly_ever_and_is_told_of_what_comes(
    stores: tuple[VersionedStore, VersionedStore], monkeypatch: pytest.MonkeyPatch
) -> None:
    if sys.platform != "linux" and not isinstance(stores[0], MemoryStore):
        pytest.skip("the notices of a file need inotify, which only Linux has")
    monkeypatch.setattr(notices, "NOTIFIED_INTERVAL_SEC", 3600.0)  # only a notice can be what wakes it
    asked = 0

    class Asked(TaskManager):
        def poll(self) -> bool:
            nonlocal asked
            asked += 1
            return super().poll()

    tasks, elsewhere, woken = Asked(stores[0]), TaskManager(stores[1]), asyncio.Event()
    async with Node() as node:
        await node.tasks(tasks).watch()
        node.tasks(tasks).add(Agent(Identity.generate()), woken.set, lambda: None)
        for number in range(1, 4):
            asked = 0
            await asyncio.sleep(0.4)
            assert asked < 40, "without notices it would be nearly 80"
            woken.clear()
            await asyncio.to_thread(elsewhere.submit, Task())
            async with asyncio.timeout(PATIENCE_SEC):
                await woken.wait()
            assert len(tasks.list_pending_tasks()) == number
    assert asked


@pytest.mark.soak_except("file")
async def test_a_task_whose_pause_is_over_is_noticed_though_nobody_writes(
    stores: tuple[VersionedStore, VersionedStore], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notices, "NOTIFIED_INTERVAL_SEC", 3600.0)
    tasks, agent, shown = TaskManager(stores[0]), Agent(Identity.generate()), list[int]()
    async with Node() as node:
        look = lambda: shown.append(len(tasks.list_pending_tasks()))  # noqa: E731  # it reads better than a function here
        await node.tasks(tasks).watch()
        node.tasks(tasks).add(agent, look, lambda: None)
        task_id = tasks.submit(Task(constraints={"max_retries": 1, "retry_backoff_sec": 0.5}))
        assert tasks.claim(agent.id, task_id)
        tasks.fail_task(task_id, "not now", agent_id=agent.id)
        await until(lambda: shown and shown[-1] == 0)
        await until(lambda: shown[-1] == 1)


# -- calls


async def test_user_code_may_be_plain_and_async_functions() -> None:
    assert await call_user_code(lambda: 1) == 1
    assert await call_user_code(asyncio.sleep, 0, "slept") == "slept"


async def test_a_timeout_names_what_has_timed_out() -> None:
    with pytest.raises(TimeoutError, match=r"^the oracle timed out after 0 s$"):
        await call_with_timeout(0, "the oracle", asyncio.sleep, 60)
    assert await call_with_timeout(None, "the oracle", asyncio.sleep, 0, 42) == 42


async def test_who_is_cancelled_while_waiting_takes_the_call_along() -> None:
    inside, ended = asyncio.Event(), asyncio.Event()

    async def call() -> None:
        inside.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    job = asyncio.create_task(call_with_timeout(60, "it", call))
    await inside.wait()
    job.cancel()
    with pytest.raises(asyncio.CancelledError):
        await job
    assert ended.is_set()


@pytest.mark.parametrize(("failures", "seconds"), [(1, 0.1), (4, 0.8), (9, 25.6), (10, 30.0), (100_000, 30.0)])
def test_the_backoff_doubles_up_to_its_most_however_often_it_failed(failures: int, seconds: float) -> None:
    assert backoff(failures, 30.0) == pytest.approx(seconds)


def test_errors_are_contained_and_described_whatever_they_are() -> None:
    class Textless(Exception):
        def __str__(self) -> Any:
            raise ValueError("none")

    error = ValueError("x")
    assert as_exception(error) is error
    failed = as_exception(SystemExit(3))
    assert (type(failed), str(failed)) == (CallFailed, "it raised SystemExit: 3")
    assert str(pickle.loads(pickle.dumps(failed))) == str(failed)
    assert [describe(e) for e in (error, KeyError(), Textless())] == [
        "ValueError: x", "KeyError", "Textless: an error without a text",
    ]  # fmt: skip


def test_a_scheduler_works_in_a_second_event_loop() -> None:
    scheduler = Scheduler()
    assert [asyncio.run(scheduler.wait_for_work(0)) for _ in range(2)] == [False, False]
