"""The topics of an app: typed events that every subscriber gets."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, TypeVar

from converge.app._callables import Callee
from converge.app._durable.journal import recorded
from converge.app._worker import current_agent
from converge.application._registry import Registered
from converge.core._exact_form import plain_part
from converge.core._typed_values import ValueType
from converge.core._user_code import call_in_thread, call_user_code
from converge.core.agent import Agent
from converge.core.message import Message
from converge.core.topic import Topic
from converge.observability.tracing import continuing

if TYPE_CHECKING:
    from collections.abc import Callable

    from converge.app._client import Client
    from converge.core.decisions import Decision
    from converge.core.identity import Identity
    from converge.core.task import Task

__all__ = ["AppTopic"]

_E = TypeVar("_E")
_R = TypeVar("_R")


class AppTopic(Generic[_E]):
    """A topic made by `App.topic`. Its events are signed messages with the payload `{"event": …}`."""

    def __init__(self, client: Client, register: Callable[[Registered], None], name: str, kind: type[_E]) -> None:
        self.name, self._client, self._register = name, client, register
        self._topic, self._type = Topic(name), ValueType(kind)

    def subscribe(self, function: Callable[[_E], _R], /) -> Callable[[_E], _R]:
        """Decorate a function to be called with each event, one at a time; a plain function runs in a thread.

        If it raises, it gets the event again. After five failures the event is a dead letter.
        """
        callee = Callee(function)
        try:
            if callee.is_signature_certain:
                callee.signature.bind(None)
        except TypeError as error:
            raise TypeError(f"{callee.function.__name__} must take one argument, the event: {error}") from None
        self._register(_Subscription(self, callee))
        return function

    async def publish(self, event: _E, /) -> None:
        """Send `event` to the subscribers. Raises `TypeError` for one of another type, and the transport's errors."""
        try:
            payload = {"event": self._type.to_plain(event)}
        except TypeError as error:
            raise TypeError(f"topic {self.name!r} cannot carry this event: {error}") from None

        async def send() -> None:
            await self._client.require_agent().context.network.send(Message(topics=[self._topic], payload=payload))

        await recorded(f"publish to {self.name}", plain_part(payload["event"]), send)


class _Subscription(Registered):
    _keeps_identity = True  # a second copy would handle each event again

    def __init__(self, topic: AppTopic[Any], callee: Callee) -> None:
        self.name, self.__module__ = callee.function.__name__, callee.function.__module__
        self._topic, self._callee = topic, callee

    def agent(self, identity: Identity) -> Agent:
        return _Subscriber(identity, self._topic, self._callee)


class _Subscriber(Agent):
    def __init__(self, identity: Identity, topic: AppTopic[Any], callee: Callee) -> None:
        super().__init__(identity)
        self.topics = [topic._topic]
        self._type, self._callee = topic._type, callee
        self._handled: set[tuple[str, str]] = set()  # of batches that failed later, which the runtime shows again

    async def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
        current_agent.set(self)
        for message in messages:
            is_event = message.is_signed and any(self.topics[0].matches(each) for each in message.topics)
            if is_event and (message.sender, message.id) not in self._handled:
                event = self._type.from_plain(message.payload["event"])
                with continuing(message.traceparent):
                    if self._callee.is_async:
                        await call_user_code(self._callee.call, [event], {})
                    else:
                        await call_in_thread(f"converge-{self.name}", self._callee.call, [event], {})
                self._handled.add((message.sender, message.id))
        self._handled -= {(message.sender, message.id) for message in messages}
        return []
