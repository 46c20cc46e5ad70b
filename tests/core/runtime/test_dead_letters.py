"""Messages that an agent fails on: tried again while the others go on, and dead letters in the end."""

import asyncio
import logging
import threading
from typing import Any
lazy from collections.abc import Iterator, Sequence
lazy from pathlib import Path

import pytest

from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.topic import Topic
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.transport.local import LocalTransport
from converge.network.transport.store import StoreTransport
from converge.plugins import hookimpl
from converge.runtime import _inbox as backlog
from converge.runtime._inbox import MAX_FAILURES, MAX_WAITING, Backlog, DeliveryAttempt, Inbox
from converge.runtime.dead_letters import DeadLetterQueue
from converge.runtime.lifecycle import Lifecycle
from tests.core.runtime.conftest import PATIENCE_SEC, Scripted, until
lazy from converge.core.plain import Plain
lazy from converge.core.store import Store
lazy from converge.core.task import Task
lazy from tests.core.runtime.conftest import World


class Picky(Scripted):
    """Fails on every message of which `n` is a poison, and on every batch with one; keeps what it handled."""

    def __init__(self, *poisons: object) -> None:
        super().__init__()
        self.poisons = set(poisons)
        self.handled: list[object] = []

    async def decide(self, messages: list[Message], tasks: list[Task]) -> Any:
        await super().decide(messages, tasks)
        for message in messages:
            if message.payload["n"] in self.poisons:
                raise ValueError(f"cannot deal with {message.payload['n']}")
        self.handled += [message.payload["n"] for message in messages]
        return []

    def times(self, n: object) -> int:
        """How often it was shown this alone."""
        return self.payloads.count([n])


class Noting(LocalTransport):
    """Notes what is acknowledged."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.acknowledged: list[object] = []

    async def acknowledge(self, messages: Sequence[Message]) -> None:
        self.acknowledged += [message.payload["n"] for message in messages]


class Moody(MemoryStore):
    """A store whose disk may be full."""

    full = False

    def put(self, key: str, value: Plain) -> None:
        if self.full and key.startswith("dead-letter:"):
            raise OSError("no space left on device")
        super().put(key, value)


def dead_letters(runtime: Any) -> list[object]:
    return [each.message.payload["n"] for each in runtime.dead_letters]


# -- in a runtime


@pytest.mark.guarantee("No message, decision or exception")
@pytest.mark.usefixtures("retries_at_once")
async def test_a_message_is_a_dead_letter_at_its_fifth_failure_and_acknowledged_only_then(world: World) -> None:
    agent, peer = Picky("poison"), await world.peer()
    transport = Noting(agent.id, world.registry)
    before: list[list[object]] = []

    def note(messages: list[Message], tasks: list[Task]) -> list[Any]:
        before.append([*transport.acknowledged])
        return []

    agent.answers = [note] * 20
    runtime = await world.started(agent, transport)
    await peer.tell(agent.id, "poison")
    await until(lambda: transport.acknowledged)
    assert agent.times("poison") == MAX_FAILURES == 5
    assert before == [[]] * 6, "the start, and five times"
    message, error, failures, _ = runtime.dead_letters[0]
    assert (message.payload, message.verify()) == ({"n": "poison"}, True)
    assert (error, failures) == ("ValueError: cannot deal with poison", 5)
    assert transport.acknowledged == ["poison"]
    assert world.counted("converge_dead_letters_total") == 1
    assert world.counted("converge_messages_failed_total") == 5
    assert world.counted("converge_messages_retried_total") == 4
    assert runtime.is_healthy(), "one message, however often it fails, is no failure of the agent"


@pytest.mark.guarantee("No message, decision or exception")
async def test_the_others_go_on_in_their_order_while_a_message_waits_for_its_next_chance(world: World) -> None:
    agent, peer = Picky(3), await world.peer()
    inbox = Inbox()
    runtime = world.runtime(agent, inbox=inbox)
    for n in range(1, 8):
        await inbox.push(peer.message(agent.id, n))
    await runtime.start()
    await until(lambda: len(agent.handled) == 6)
    for n in range(8, 12):
        await peer.tell(agent.id, n)
    await until(lambda: len(agent.handled) == 10)
    assert agent.handled == [1, 2, 4, 5, 6, 7, 8, 9, 10, 11]
    agent.poisons.clear()
    await until(lambda: 3 in agent.handled)
    assert runtime.dead_letters == ()
    assert world.counted("converge_dead_letters_total") == 0


@pytest.mark.usefixtures("retries_at_once")
async def test_poison_among_many_costs_only_itself(world: World) -> None:
    poisons = [*range(0, 60, 7)]
    agent, peer = Picky(*poisons), await world.peer()
    runtime = await world.started(agent)
    for n in range(60):
        await peer.tell(agent.id, n)
    await until(lambda: len(runtime.dead_letters) == len(poisons))
    await until(lambda: len(agent.handled) == 60 - len(poisons))
    assert [n for n in agent.handled if n in poisons] == []
    assert len(set(agent.handled)) == len(agent.handled)
    assert sorted(map(int, map(str, dead_letters(runtime)))) == poisons
    assert all(each.failures == 5 for each in runtime.dead_letters)


async def test_a_retry_does_not_wait_behind_a_stream_of_others(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "_FIRST_PAUSE_SEC", 0.0)
    agent, peer = Picky("poison"), await world.peer()
    runtime = await world.started(agent)
    await peer.tell(agent.id, "poison")

    async def stream() -> None:
        while True:
            await peer.tell(agent.id, "good")
            await asyncio.sleep(0)

    streaming = asyncio.create_task(stream())
    await until(lambda: dead_letters(runtime) == ["poison"])
    streaming.cancel()
    assert "good" in agent.handled


@pytest.mark.usefixtures("no_retries")
async def test_a_flood_of_poison_is_held_back_and_not_lost(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "_MAX_BACKOFF_SEC", 0.0)
    agent, peer = Picky("poison"), await world.peer()
    inbox = Inbox(maxsize=2 * MAX_WAITING)
    runtime = world.runtime(agent, inbox=inbox)
    for _ in range(2 * MAX_WAITING):
        await inbox.push(peer.message(agent.id, "poison"))
    await runtime.start()
    await until(lambda: len(runtime._intake.backlog._retries) >= MAX_WAITING and not runtime._intake.backlog._alone)
    assert len(runtime._intake.backlog) + len(inbox) == 2 * MAX_WAITING
    assert len(runtime._intake.backlog) < MAX_WAITING + 64


@pytest.mark.usefixtures("retries_at_once")
async def test_listeners_are_told_and_the_log_has_the_id_and_never_the_payload(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    told: list[tuple[str, str, int]] = []

    class Listener:
        @hookimpl
        def converge_message_dead_lettered(self, message: Message, error: str, failures: int) -> None:
            told.append((message.id, error, failures))

    lifecycle = Lifecycle()
    lifecycle.add(Listener())
    agent, peer = Picky("hunter2"), await world.peer()
    await world.started(agent, lifecycle=lifecycle)
    message = peer.message(agent.id, "hunter2")
    await peer.transport.send(message)
    await until(lambda: told)
    assert told == [(message.id, "ValueError: cannot deal with hunter2", 5)]
    lines = [record.getMessage() for record in caplog.records if "dead letter" in record.getMessage()]
    assert lines == [f"{agent.name}: message {message.id!r} is a dead letter after 5 failures: ValueError"]


@pytest.mark.usefixtures("retries_at_once")
async def test_a_requeued_message_is_shown_again_and_its_record_goes_when_it_is_handled(world: World) -> None:
    store = MemoryStore()
    agent, peer = Picky("poison"), await world.peer()
    runtime = await world.started(agent, dead_letters=DeadLetterQueue(agent.id, store))
    message = peer.message(agent.id, "poison")
    await peer.transport.send(message)
    await until(lambda: runtime.dead_letters)
    assert len(store.list("dead-letter:")) == 1
    assert await runtime.requeue("another") == 0
    assert await runtime.requeue(message.id) == 1
    assert runtime.dead_letters == ()
    assert len(store.list("dead-letter:")) == 1, "not handled yet"
    await until(lambda: runtime.dead_letters)
    assert agent.times("poison") == 10
    agent.poisons.clear()
    await runtime.requeue(message.id)
    await until(lambda: not store.list("dead-letter:"))
    assert agent.handled == ["poison"]


@pytest.mark.usefixtures("retries_at_once")
async def test_a_dead_letter_can_be_dropped_for_good(world: World) -> None:
    store = MemoryStore()
    agent, peer = Picky("poison"), await world.peer()
    runtime = await world.started(agent, dead_letters=DeadLetterQueue(agent.id, store))
    message = peer.message(agent.id, "poison")
    await peer.transport.send(message)
    await until(lambda: runtime.dead_letters)
    assert (await runtime.drop_dead_letter("another"), await runtime.drop_dead_letter(message.id)) == (0, 1)
    assert (runtime.dead_letters, store.list("dead-letter:")) == ((), [])


@pytest.mark.usefixtures("retries_at_once")
async def test_while_the_disk_is_full_nothing_is_acknowledged_or_lost_and_the_agent_is_not_asked_again(
    world: World,
) -> None:
    store = Moody()
    store.full = True
    agent, peer = Picky("poison"), await world.peer()
    transport = Noting(agent.id, world.registry)
    runtime = await world.started(agent, transport, dead_letters=DeadLetterQueue(agent.id, store))
    await peer.tell(agent.id, "poison")
    await until(lambda: world.counted("converge_dead_letter_failures_total") > 3)
    assert (transport.acknowledged, runtime.dead_letters, agent.times("poison")) == ([], (), 5)
    store.full = False
    await until(lambda: transport.acknowledged == ["poison"])
    assert (dead_letters(runtime), agent.times("poison")) == (["poison"], 5)
    assert len(store.list("dead-letter:")) == 1


@pytest.mark.guarantee("No message, decision or exception")
@pytest.mark.usefixtures("retries_at_once")
async def test_what_is_a_dead_letter_survives_a_restart_and_does_not_come_from_the_transport_again(
    world: World, tmp_path: Path
) -> None:
    agent, sender = Picky("poison"), Identity.generate()
    with SQLiteStore(tmp_path / "store.db") as store:
        runtime = await world.started(
            agent, StoreTransport(agent.id, store), dead_letters=DeadLetterQueue(agent.id, store)
        )
        async with StoreTransport(sender.fingerprint, store) as other:
            await other.send(Message(recipient=agent.id, payload={"n": "poison"}).sign(sender))
        await until(lambda: runtime.dead_letters and not store.list("mail:"))
        await runtime.stop()
    with SQLiteStore(tmp_path / "store.db") as store:
        shown = agent.times("poison")
        again = await world.started(
            agent, StoreTransport(agent.id, store), dead_letters=DeadLetterQueue(agent.id, store)
        )
        await agent.called(agent.calls)
        assert [(each.message, each.failures) for each in again.dead_letters] == [(runtime.dead_letters[0].message, 5)]
        assert again.dead_letters[0].message.verify()
        agent.poisons.clear()
        await again.requeue(again.dead_letters[0].message.id)
        await until(lambda: agent.handled == ["poison"] and not store.list("dead-letter:"))
        assert agent.times("poison") == shown + 1
        await again.stop()


@pytest.mark.usefixtures("no_retries")
async def test_what_waits_for_its_next_chance_at_a_stop_comes_again_where_the_transport_keeps_it(world: World) -> None:
    store = MemoryStore()
    agent, sender = Picky("poison"), Identity.generate()
    runtime = await world.started(agent, StoreTransport(agent.id, store))
    async with StoreTransport(sender.fingerprint, store) as other:
        for n in ("poison", 1, 2):
            await other.send(Message(recipient=agent.id, payload={"n": n}).sign(sender))
        await until(lambda: agent.handled == [1, 2])
        await runtime.stop()
        agent.poisons.clear()
        await runtime.start()
        await until(lambda: not store.list("mail:"))
    assert agent.handled == [1, 2, "poison"], "each once"


async def test_messages_that_wait_at_a_stop_are_handled_once_after_the_next_start(world: World) -> None:
    store, hold = MemoryStore(), asyncio.Event()

    async def wait(messages: list[Message], tasks: list[Task]) -> list[Any]:
        await hold.wait()
        return []

    agent, sender = Picky(), Identity.generate()
    agent.answers = [wait]
    runtime = await world.started(agent, StoreTransport(agent.id, store))
    await agent.called(1)
    async with StoreTransport(sender.fingerprint, store) as other:
        for n in range(10):
            await other.send(Message(recipient=agent.id, payload={"n": n}).sign(sender))
        await until(lambda: world.counted("converge_messages_received_total") == 10)
        await runtime.stop()
        await runtime.start()
        await until(lambda: not store.list("mail:"))
    assert agent.handled == [*range(10)]


async def test_what_a_stop_cuts_short_and_nobody_brings_again_is_counted(world: World) -> None:
    async def hang(messages: list[Message], tasks: list[Task]) -> list[Any]:
        await asyncio.Event().wait()
        return []

    agent, peer = Scripted([], hang), await world.peer()
    runtime = await world.started(agent)
    await agent.called(1)
    await peer.tell(agent.id)
    await agent.called(2)
    await runtime.stop()
    assert world.counted("converge_messages_dropped_at_stop_total") == 1


@pytest.mark.usefixtures("no_retries")
async def test_the_poison_of_one_sender_does_not_keep_the_messages_of_others_waiting(world: World) -> None:
    agent, mallory, alice = Picky("poison"), await world.peer(), await world.peer()
    inbox = Inbox()
    runtime = world.runtime(agent, inbox=inbox)
    for _ in range(150):
        await inbox.push(mallory.message(agent.id, "poison"))
    for n in range(5):
        await inbox.push(alice.message(agent.id, n))
    await runtime.start()
    await until(lambda: agent.handled == [*range(5)])
    assert agent.times("poison") < 50, "one after the other, as it came, is a minute of pauses"


@pytest.mark.usefixtures("retries_at_once")
async def test_a_dead_letter_that_was_not_acknowledged_by_who_was_killed_then_is_not_shown_again(world: World) -> None:
    class Killed(StoreTransport):
        async def acknowledge(self, messages: Sequence[Message]) -> None:
            await asyncio.Event().wait()

    store = MemoryStore()
    agent, sender = Picky("poison"), Identity.generate()
    runtime = await world.started(agent, Killed(agent.id, store), dead_letters=DeadLetterQueue(agent.id, store))
    async with StoreTransport(sender.fingerprint, store) as other:
        await other.send(Message(recipient=agent.id, payload={"n": "poison"}).sign(sender))
    await until(lambda: runtime.dead_letters)
    await runtime.stop()
    assert len(store.list("mail:")) == 1
    again = await world.started(agent, StoreTransport(agent.id, store), dead_letters=DeadLetterQueue(agent.id, store))
    await until(lambda: not store.list("mail:"))
    assert (len(again.dead_letters), agent.times("poison")) == (1, 5)


@pytest.mark.usefixtures("retries_at_once")
async def test_a_store_that_hangs_while_a_message_is_set_aside_does_not_keep_the_runtime_from_stopping(
    world: World, tmp_path: Path
) -> None:
    entered, released = threading.Event(), threading.Event()

    class Hanging(SQLiteStore):
        def put(self, key: str, value: Plain) -> None:
            if key.startswith("dead-letter:"):
                entered.set()
                released.wait(2 * PATIENCE_SEC)
            super().put(key, value)

    agent, peer = Picky("poison"), await world.peer()
    with Hanging(tmp_path / "store.db") as store:
        runtime = await world.started(agent, dead_letters=DeadLetterQueue(agent.id, store))
        await peer.tell(agent.id, "poison")
        assert await asyncio.to_thread(entered.wait, PATIENCE_SEC)
        assert await runtime.requeue("any") == 0
        async with asyncio.timeout(PATIENCE_SEC):
            await runtime.stop()
        released.set()
        await until(lambda: store.list("dead-letter:"))


# -- what waits


def test_the_pauses_grow_from_a_tenth_of_a_second_to_some_ten_seconds() -> None:
    now = [100.0]
    waiting = Backlog(Inbox(), lambda: now[0])
    pauses = []
    for failures in range(1, 8):
        waiting.retry(DeliveryAttempt(Message(), failures))
        pauses.append(waiting.due_in())
        assert waiting.next() == ([], None), "not before the pause is over"
        now[0] += pauses[-1] or 0.0
        _, attempt = waiting.next()
        assert attempt is not None
        assert attempt.failures == failures
    for pause, least in zip(pauses, [0.1, 0.5, 2.5, 12.5, 12.5, 12.5, 12.5], strict=True):
        assert least < pause < 1.5 * least
    assert waiting.due_in() is None
    assert not waiting.has_due


def test_who_waits_for_the_longest_comes_first_and_equals_in_their_order() -> None:
    now = [0.0]
    waiting = Backlog(Inbox(), lambda: now[0])
    messages = [Message(payload={"n": n}) for n in range(4)]
    waiting.retry(DeliveryAttempt(messages[3], 2))
    for message in messages[:3]:
        waiting.retry(DeliveryAttempt(message, 1))
    now[0] = 1.0
    assert [waiting.next()[0][0] for _ in messages] == messages


# -- the queue


async def at_once(call: Any, *arguments: Any) -> Any:
    return call(*arguments)


@pytest.fixture(params=["memory", "sqlite", "none"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store | None]:
    if request.param == "sqlite":
        with SQLiteStore(tmp_path / "store.db") as opened:
            yield opened
    else:
        yield MemoryStore() if request.param == "memory" else None


async def test_the_oldest_are_dropped_and_counted_when_there_are_too_many(store: Store | None) -> None:
    queue = DeadLetterQueue("agent", store, max_messages=3)
    messages = [Message(payload={"n": n}) for n in range(5)]
    dropped = [await queue.add(message, "why", 5, at_once) for message in messages]
    assert dropped == [0, 0, 0, 1, 1]
    assert [each.message for each in queue.letters] == messages[2:]
    assert queue.dropped == 2
    assert store is None or len(store.list("dead-letter:")) == 3


async def test_one_set_aside_again_is_one(store: Store | None) -> None:
    queue, message = DeadLetterQueue("agent", store), Message()
    await queue.add(message, "first", 5, at_once)
    await queue.add(message, "second", 5, at_once)
    assert [each.error for each in queue.letters] == ["second"]


async def test_messages_of_one_id_from_two_senders_are_two() -> None:
    queue = DeadLetterQueue("agent", MemoryStore())
    both = [Message(id="same").sign(Identity.generate()) for _ in range(2)]
    for message in both:
        await queue.add(message, "why", 5, at_once)
    assert [each.message for each in queue.letters] == both
    assert queue.requeue("same") == both


async def test_a_record_comes_back_equal_with_signature_bytes_and_topics(tmp_path: Path) -> None:
    identity = Identity.generate()
    message = Message(topics=[Topic("t")], payload={"b": b"\x00\xff", "deep": [{"x": None}]}).sign(identity)
    sealed = message.evolve(id="sealed", signature=b"").encrypt_payload(bytes(32)).sign(identity)
    with SQLiteStore(tmp_path / "store.db") as store:
        queue = DeadLetterQueue("agent", store, now=iter([2.0, 1.0]).__next__)
        await queue.add(message, "why \ud800 \x00", 5, at_once)
        await queue.add(sealed, "y" * 10_000, 6, at_once)
    with SQLiteStore(tmp_path / "store.db") as store:
        again = DeadLetterQueue("agent", store)
        again.adopt(again.stored())
        first, second = again.letters
    assert [first.message, second.message] == [sealed, message], "the oldest first"
    assert first.message.verify()
    assert second.message.verify()
    assert first.message.decrypt_payload(bytes(32)).payload == message.payload
    assert (second.error, second.failures, second.since) == ("why \\ud800 \x00", 5, 2.0)
    assert len(first.error) == 500


async def test_agents_have_queues_of_their_own_also_when_one_id_begins_as_another() -> None:
    store = MemoryStore()
    for agent in ("a", "a:b"):
        await DeadLetterQueue(agent, store).add(Message(id=agent), "why", 5, at_once)
    for agent in ("a", "a:b"):
        queue = DeadLetterQueue(agent, store)
        queue.adopt(queue.stored())
        assert [each.message.id for each in queue.letters] == [agent]


@pytest.mark.parametrize("garbage", [None, 5, [1], {"frame": b"\xc1", "error": "", "failures": 1, "since": 0.0}])
async def test_a_record_that_is_none_is_passed_over_and_left_alone(
    garbage: Any, caplog: pytest.LogCaptureFixture
) -> None:
    store = MemoryStore()
    await DeadLetterQueue("agent", store).add(Message(), "why", 5, at_once)
    [key] = store.list("dead-letter:")
    good = store.get(key)
    store.put(key, garbage)
    store.put(key[:-32] + "0" * 32, good)
    queue = DeadLetterQueue("agent", store)
    queue.adopt(queue.stored())
    assert len(queue.letters) == 1
    assert store.list("dead-letter:") == sorted([key, key[:-32] + "0" * 32])
    assert "left alone" in caplog.text


async def test_a_message_that_cannot_be_encoded_is_kept_in_memory(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    store = MemoryStore()
    queue = DeadLetterQueue("agent", store)
    await queue.add(Message(payload={"n": object()}), "why", 5, at_once)
    assert len(queue.letters) == 1
    assert store.list() == []
    assert "in memory only" in caplog.text
    queue.adopt(queue.stored())
    assert len(queue.letters) == 1


async def test_a_store_that_fails_leaves_everything_as_it_was() -> None:
    store = Moody()
    queue, message = DeadLetterQueue("agent", store), Message()
    store.full = True
    with pytest.raises(OSError, match="no space left"):
        await queue.add(message, "why", 5, at_once)
    assert queue.letters == ()


async def test_what_was_requeued_and_not_handled_is_a_dead_letter_again() -> None:
    queue, message = DeadLetterQueue("agent", MemoryStore()), Message()
    await queue.add(message, "why", 5, at_once)
    queue.requeue(message.id)
    queue.restore()
    assert [each.message for each in queue.letters] == [message]


async def test_a_queue_without_room_is_refused() -> None:
    with pytest.raises(ValueError, match="at least 1"):
        DeadLetterQueue("agent", max_messages=0)


@pytest.mark.parametrize("senders", [1, 2])
async def test_an_agent_is_unhealthy_only_if_it_fails_for_more_than_one_sender(world, senders, monkeypatch):
    monkeypatch.setattr(backlog, "_MAX_BACKOFF_SEC", 0.001)
    agent, peers = Picky(*range(8)), [await world.peer() for _ in range(senders)]
    runtime = await world.started(agent)
    for n in range(8):
        await peers[n % senders].tell(agent.id, n)
    await until(lambda: agent.times(7))
    assert runtime.is_healthy() == (senders == 1)


async def test_a_sender_who_fills_the_backlog_keeps_nobody_else_waiting():
    inbox = Inbox()
    waiting = Backlog(inbox, lambda: 0.0)
    for _ in range(MAX_WAITING):
        waiting.retry(DeliveryAttempt(Message(sender="mallory"), 1))
        await inbox.push(Message(sender="mallory"))
    assert not waiting.has_due
    await inbox.push(good := Message(sender="ann"))
    assert waiting.has_due
    assert [waiting.next(), waiting.next()] == [([good], None), ([], None)]
