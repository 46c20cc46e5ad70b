"""Copies of messages, which transports of one process make for each receiver."""

from typing import Any

import pytest

from converge.core.errors import SigningError
from converge.core.identity import Identity, verify_signature
from converge.core.message import Message
from converge.core.topic import Topic

pytestmark = pytest.mark.quick

ALICE = Identity.generate()


def full(**changes: Any) -> Message:
    fields: dict[str, Any] = {
        "recipient": "bob",
        "topics": [Topic("a", {"k": 1})],
        "payload": {"list": [1, {"k": b"\xff"}], "float": 2.5},
        "task_id": "t1",
        "headers": {"in_reply_to": "m0", "ttl_ms": 500},
    }
    return Message(**(fields | changes))


@pytest.mark.parametrize(
    "message", [full(), full(sender="anybody"), full().sign(ALICE), Message(), Message().sign(ALICE)]
)
def test_a_copy_is_equal_to_what_a_frame_would_bring(message: Message) -> None:
    copy = message.copier()()
    assert copy == message == Message.from_bytes(message.to_bytes())
    assert type(copy) is Message
    assert copy.to_bytes() == message.to_bytes()
    assert copy.verify() is message.is_signed


@pytest.mark.parametrize("signed", [False, True])
def test_each_copy_has_a_payload_of_its_own_from_the_moment_of_the_copier(signed: bool) -> None:
    message = full().sign(ALICE) if signed else full()
    copier = message.copier()
    message.payload["list"].append("later")
    first, second = copier(), copier()
    first.payload["list"][1]["k"] = "changed"
    assert second.payload == {"list": [1, {"k": b"\xff"}], "float": 2.5}
    assert second.verify() is signed
    assert not first.verify()
    assert not message.verify()


def test_a_signature_is_checked_once_for_all_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[tuple[bytes, ...]] = []

    def counted(*triple: bytes) -> bool:
        asked.append(triple)
        return verify_signature(*triple)

    monkeypatch.setattr("converge.core._wire.verify_signature", counted)
    copier = Message.from_bytes(full().sign(ALICE).to_bytes()).copier()
    assert [copier().verify() for _ in range(5)] == [True] * 5
    assert len(asked) == 1
    assert all(full().sign(ALICE).copier()().verify() for _ in range(5))
    assert len(asked) == 1


def test_a_copy_of_a_forged_message_does_not_verify() -> None:
    frame = bytearray(full().sign(ALICE).to_bytes())
    frame[-1] ^= 1
    copier = Message.from_bytes(bytes(frame)).copier()
    assert not copier().verify()
    assert not copier().verify()


@pytest.mark.parametrize(
    "message", [full(), full().sign(ALICE), Message(payload={"x": bytes(9_000)}), Message().sign(ALICE)]
)
def test_the_limit_is_that_of_the_frame(message: Message) -> None:
    size = len(message.to_bytes())
    message.copier(size)
    with pytest.raises(ValueError, match="put large data in a store"):
        message.copier(size - 1)


def test_the_largest_addresses_stay_below_the_estimate() -> None:
    text, header = "é" * 512, "x" * 1024
    headers: dict[str, str | int] = {"enc": header, "in_reply_to": header, "traceparent": header, "ttl_ms": 2**63 - 1}
    message = Message(text, text, text, (), {"x": bytes(70_000)}, text, 2**63 - 1, headers=headers)
    assert len(message.to_bytes()) < 70_000 + 8192


def test_a_message_that_cannot_travel_is_refused_as_by_to_bytes() -> None:
    with pytest.raises(TypeError, match=r"payload\.x: builtins\.set is not plain data"):
        Message(payload={"x": {1}}).copier()
    with pytest.raises(SigningError, match="sign it again"):
        Message(signature=bytes(64)).copier()
    with pytest.raises(ValueError, match="put large data in a store"):
        Message(payload={"x": bytes(2**20)}).copier()


def test_copies_of_a_subclass_are_of_that_subclass() -> None:
    class Order(Message):
        pass

    order = Order(payload={"n": 1}).sign(ALICE)
    assert type(order) is Order
    assert type(order.copier()()) is Order
    assert order.copier()() == order
    assert Order.open(order.to_bytes()).verify()
