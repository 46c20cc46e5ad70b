"""If `publish` raises, no subscriber gets the event. If one has got it, `publish` does not raise."""

import asyncio
import errno
import time
from collections import Counter

import pytest

from converge.app import App, TaskFailed
from converge.application._log_hooks import LogHooks
from converge.core.agent import Agent
from converge.core.errors import OutcomeUnknown, SigningError, StoreUnavailable
from converge.core.store import VersionedStore
from converge.extensions.storage.memory import MemoryStore
from converge.network.errors import TransportClosed, Undeliverable
from converge.network.transport.local import LocalTransport
from converge.plugins import hookimpl
from converge.testing.simulation import run_in_virtual_time

BOTH = {"invoice": "deployment", "cache": "machine"}
TASKS = {"invoice": "deployment", "ship": "deployment"}
MESSAGES = {"cache": "machine", "screen": "machine"}
MISSED = "subscribers with each='machine' may miss it"
any_subscribers = pytest.mark.parametrize("subscribers", [BOTH, TASKS, MESSAGES], ids=["both", "tasks", "messages"])
any_transport = pytest.mark.parametrize("transport", ["local", "store"])


@pytest.fixture(autouse=True)
def without_threads(monkeypatch):
    """Let virtual time work without the sandbox, which would replace the store and the transport."""
    monkeypatch.setattr("converge.app._client.has_green_threads", lambda: True)


class Shop:
    """An app with a topic, which counts the events that each subscriber gets."""

    def __init__(self, subscribers, app):
        self.app = app
        self.sold = app.topic("sold", str)
        self.got = Counter()
        for name, each in subscribers.items():
            self._subscribe(name, each)

    def _subscribe(self, name, each):
        async def count(event: str) -> None:
            self.got[name] += 1

        count.__name__ = name
        self.sold.subscribe(count, each=each)

    def publish(self, event="tea"):
        """Publish, give the subscribers time, and return the error or None."""
        return self.run(lambda: self.sold.publish(event))

    def run(self, call):
        async def main():
            async with self.app.workers():
                (outcome,) = await asyncio.gather(call(), return_exceptions=True)
                await asyncio.sleep(5)
            return outcome

        return run_in_virtual_time(main())


def once_each(subscribers):
    return dict.fromkeys(subscribers, 1)


def fail_sends(monkeypatch, error, *, delivers=False):
    async def send(transport, message, send=LocalTransport.send):
        if delivers:
            await send(transport, message)
        raise error

    monkeypatch.setattr(LocalTransport, "send", send)


async def hang(transport, message):
    await asyncio.Event().wait()


# -- what is known before


@pytest.mark.soak_cases("262144-Undeliverable-local-both")
@any_subscribers
@any_transport
@pytest.mark.parametrize(("size", "kind"), [(256 * 1024, Undeliverable), (2_000_000, ValueError)])
def test_an_event_that_is_too_large_reaches_nobody(subscribers, transport, size, kind):
    shop = Shop(subscribers, App(transport=transport))
    assert isinstance(shop.publish("x" * size), kind)
    assert not shop.got


def test_an_event_that_cannot_be_encoded_reaches_nobody():
    shop = Shop(BOTH, App())
    assert isinstance(shop.publish("\ud800"), TypeError)
    assert not shop.got


def test_an_event_that_cannot_be_signed_reaches_nobody(monkeypatch):
    def refuse(agent, message):
        raise SigningError("no private key")

    monkeypatch.setattr(Agent, "sign_message", refuse)
    shop = Shop(BOTH, App())
    assert isinstance(shop.publish(), SigningError)
    assert not shop.got


@any_transport
def test_a_closed_transport_refuses_the_event_for_all(transport):
    shop = Shop(BOTH, App(transport=transport))

    async def publish():
        own = shop.app._client.caller.require_agent().context.network.transport
        await own.stop()
        try:
            await shop.sold.publish("tea")
        finally:
            await own.start()

    assert isinstance(shop.run(publish), TransportClosed)
    assert not shop.got


# -- the transport fails


@pytest.mark.guarantee("If publish raises an error")
@pytest.mark.parametrize("error", [Undeliverable(None, "down"), TimeoutError("slow"), RuntimeError("a bug")])
def test_a_failed_send_after_the_tasks_is_logged_and_bills_once(monkeypatch, caplog, error):
    fail_sends(monkeypatch, error)
    shop = Shop(BOTH, App())

    @shop.app.task(retries=2)
    async def sell() -> None:
        await shop.sold.publish("tea")

    assert shop.run(sell.submit) is None
    assert shop.got == {"invoice": 1}
    assert f"of topic 'sold' is published, but {MISSED}" in caplog.text
    assert str(error) in caplog.text


@pytest.mark.parametrize("error", [Undeliverable(None, "down"), ConnectionRefusedError()])
def test_a_failed_send_raises_if_there_are_no_tasks(monkeypatch, error):
    fail_sends(monkeypatch, error)
    shop = Shop(MESSAGES, App())
    assert shop.publish() is error
    assert not shop.got


@any_subscribers
def test_a_send_that_times_out_after_it_has_arrived_is_handled_once(monkeypatch, subscribers):
    fail_sends(monkeypatch, TimeoutError(), delivers=True)
    shop = Shop(subscribers, App())
    assert shop.publish() is None
    assert shop.got == once_each(subscribers)


@pytest.mark.parametrize("is_stored", [True, False])
def test_mail_whose_commit_has_an_unknown_outcome_arrives_once(monkeypatch, caplog, is_stored):
    errors = [OutcomeUnknown("the reply was lost")]

    def put_many(store, items, put_many=MemoryStore.put_many):
        fails = errors and any(key.startswith("mail:") for key in items)
        if is_stored or not fails:
            put_many(store, items)
        if fails:
            raise errors.pop()

    monkeypatch.setattr(MemoryStore, "put_many", put_many)
    shop = Shop(MESSAGES, App(transport="store"))
    assert shop.publish() is None
    assert not errors
    assert shop.got == once_each(MESSAGES)
    assert MISSED not in caplog.text


def test_a_send_that_hangs_after_the_tasks_is_given_up(monkeypatch, caplog):
    monkeypatch.setattr(LocalTransport, "send", hang)
    shop = Shop(BOTH, App())
    assert shop.publish() is None
    assert shop.got == {"invoice": 1}
    assert f"{MISSED}: timed out after 60 s" in caplog.text


def test_a_cancellation_after_the_tasks_propagates_and_is_logged(monkeypatch, caplog):
    monkeypatch.setattr(LocalTransport, "send", hang)
    shop = Shop(BOTH, App())
    assert isinstance(shop.run(lambda: asyncio.wait_for(shop.sold.publish("tea"), 1)), TimeoutError)
    assert f"{MISSED}: publish was cancelled" in caplog.text


@pytest.mark.soak_except("deployment-local", "deployment-store", "machine-local")
@any_transport
@pytest.mark.parametrize("each", ["deployment", "machine"])
def test_the_full_mailbox_of_one_subscriber_is_logged_and_stops_no_other(caplog, transport, each):
    shop = Shop({"other": each}, App(transport={"use": transport, "maxsize": 2}))
    may_go_on = asyncio.Event()
    count = 1100 if transport == "local" else 10  # the runtime empties a local mailbox into its own inbox

    @shop.sold.subscribe(each="machine")
    async def stuck(event: str) -> None:
        await may_go_on.wait()

    async def publish():
        for _ in range(count):
            await shop.sold.publish("tea")
            await asyncio.sleep(0.01)
        may_go_on.set()

    assert shop.run(publish) is None
    assert shop.got == {"other": count}
    assert "full" in caplog.text


def test_a_hook_that_raises_after_the_send_changes_nothing(monkeypatch, caplog):
    @hookimpl
    def converge_message_sent(self):
        raise RuntimeError("a bug in a hook")

    monkeypatch.setattr(LogHooks, "converge_message_sent", converge_message_sent)
    shop = Shop(MESSAGES, App(hooks=["log"]))
    assert shop.publish() is None
    assert shop.got == once_each(MESSAGES)
    assert "a bug in a hook" in caplog.text


# -- the store fails


class FailingStore(MemoryStore):
    """Takes `takes` new tasks. Then a write that has a new task raises `error`, for `seconds`."""

    def __init__(self, error, *, takes=0, seconds=3):
        super().__init__()
        self.error = error
        self.takes = takes
        self.seconds = seconds
        self.until = None

    def compare_and_set_many(self, writes):
        return VersionedStore.compare_and_set_many(self, writes)

    def compare_and_set(self, key, value, expected):
        if key.startswith("task:") and not expected and self.get(key) is None:
            self.takes -= 1
            self.until = self.until or time.monotonic() + self.seconds
            if self.takes < 0 and time.monotonic() < self.until:
                raise self.error
        return super().compare_and_set(key, value, expected)


class WithoutTransactions(FailingStore):
    compare_and_set_many = VersionedStore.compare_and_set_many


@pytest.mark.parametrize("error", [StoreUnavailable("down"), OSError(errno.ENOSPC, "disk full")])
def test_a_store_that_refuses_the_tasks_keeps_the_message_back(error):
    shop = Shop(BOTH | TASKS, App(FailingStore(error)))
    assert shop.publish() is error
    assert not shop.got


def test_after_an_unknown_outcome_publish_outlasts_an_outage_that_makes_its_message_stale(caplog):
    shop = Shop(BOTH, App(FailingStore(OutcomeUnknown("the reply was lost"), seconds=130)))
    assert shop.publish() is None
    assert shop.got == once_each(BOTH)
    assert "of topic 'sold' waits for the store" in caplog.text


@pytest.mark.parametrize(
    "error",
    [
        pytest.param(StoreUnavailable("down"), marks=pytest.mark.soak),
        OutcomeUnknown("lost"),
        OSError(errno.EIO, "bad disk"),
    ],
)
def test_tasks_that_were_stored_in_part_are_completed(error):
    shop = Shop(BOTH | TASKS, App(WithoutTransactions(error, takes=1)))
    assert shop.publish() is None
    assert shop.got == once_each(BOTH | TASKS)


def test_a_task_that_is_refused_for_good_after_another_was_stored_is_logged(caplog):
    shop = Shop(BOTH | TASKS, App(WithoutTransactions(ValueError("never"), takes=1)))
    assert shop.publish() is None
    assert shop.got == once_each(BOTH)
    assert "(sold/ship): ValueError: never" in caplog.text


# -- in a workflow


def with_workflow(shop):
    @shop.app.workflow
    async def sell(size: int) -> None:
        await shop.sold.publish("x" * size)

    return sell


def test_a_workflow_whose_event_is_refused_bills_nobody():
    shop = Shop(BOTH, App())
    sell = with_workflow(shop)
    assert isinstance(shop.run(lambda: sell.submit(300_000)), TaskFailed)
    assert not shop.got


def test_a_workflow_waits_for_the_store_to_take_its_event():
    shop = Shop(BOTH, App(FailingStore(StoreUnavailable("down"), takes=1, seconds=30)))
    sell = with_workflow(shop)
    assert shop.run(lambda: sell.submit(1)) is None
    assert shop.got == once_each(BOTH)


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_step_that_runs_again_with_a_broken_transport_neither_fails_nor_bills_again(monkeypatch, is_closed):
    def refuse(transport, message):
        raise TransportClosed("stopped")

    shop = Shop(BOTH, App(MemoryStore()))
    sell = with_workflow(shop)
    monkeypatch.setattr(LocalTransport, "send", hang)
    handle = shop.run(lambda: asyncio.sleep(0, sell.submit(1)))  # the workers stop in the middle of the step
    assert shop.got == {"invoice": 1}
    assert not handle.status().is_final

    fail_sends(monkeypatch, Undeliverable(None, "down"))
    if is_closed:
        monkeypatch.setattr(LocalTransport, "check_sendable", refuse)
    assert shop.run(lambda: handle) is None
    assert shop.got == {"invoice": 1}
