"""The model calls of a run: charged to the task, streamed, and described for its journal."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from attrs import Factory, asdict, define
from langchain_core.messages import AIMessage
from langchain_core.outputs import LLMResult
from langgraph.constants import TAG_NOSTREAM

from converge.app import emit
from converge.core.plain import Plain
from converge.extensions.llm import Reservation, Usage
from converge.langgraph._values import shown, shown_arguments

if TYPE_CHECKING:
    from uuid import UUID

    from langchain_core.messages import BaseMessage

    from converge.extensions.llm import Budget

__all__ = ["ModelCalls"]

_BYTES_PER_TOKEN: Final = 4  # where a model reports none
_DEFAULT_OUTPUT_TOKENS: Final = 4_096
_PIECE_CHARS: Final = 16_384
_ROLES: Final = {"human": "user"}


@define(eq=False)
class _Call:
    reservation: Reservation
    input_tokens: int
    sent: Plain
    unstreamed: list[str] = Factory(list)
    has_text: bool = False
    has_turn: bool = False
    has_ended: bool = False


class ModelCalls:
    """Follows the calls that come after the first `turns` of a task. Any thread and event loop may use it."""

    def __init__(self, prices: Budget, turns: int) -> None:
        self._prices, self._turns, self._loop = prices, turns, asyncio.get_running_loop()
        self._open: dict[UUID, _Call] = {}
        self._ended: deque[Plain] = deque()
        self._streaming: deque[_Call] = deque()  # only the first one emits, so that parallel replies do not mix
        self._lock = threading.Lock()

    async def begin(self, run_id: UUID, messages: list[BaseMessage], details: dict[str, Any]) -> None:
        """Reserve a call. Raises `OverBudget`."""
        metadata = details.get("metadata") or {}
        size = sum(len(message.text.encode(errors="replace")) for message in messages)
        most = Usage(size // _BYTES_PER_TOKEN + 1, metadata.get("ls_max_tokens") or _DEFAULT_OUTPUT_TOKENS)
        reservation = Reservation(metadata.get("ls_model_name") or "", most, prices=self._prices)
        await asyncio.create_task(reservation.__aenter__())  # in a task, or the node's later calls would count as paid
        start = max((at + 1 for at, message in enumerate(messages) if message.type == "ai"), default=0)
        sent: Plain = [
            {"role": _ROLES.get(each.type, each.type), "text": shown(each.text)} for each in messages[start:]
        ]
        call = self._open[run_id] = _Call(reservation, most.input_tokens, sent)
        if TAG_NOSTREAM not in (details.get("tags") or ()):
            self._streaming.append(call)
            self._stream()

    def is_open(self, run_id: UUID) -> bool:
        """Return whether a call has begun and not ended."""
        return run_id in self._open

    def add_text(self, run_id: UUID, text: object) -> None:
        """Stream a piece of a reply."""
        if text and isinstance(text, str) and (call := self._open.get(run_id)) is not None:
            call.has_text = True
            call.unstreamed.append(text)
            self._stream()

    async def end(self, run_id: UUID, outcome: LLMResult | BaseException) -> None:
        """Charge a call. One that has failed is charged with its prompt."""
        call = self._open[run_id]
        reservation, reply = call.reservation, _reply_in(outcome)
        if reply is not None and not call.has_text:
            self.add_text(run_id, reply.text)
        del self._open[run_id]
        reservation.used = _usage_of(reply, call.input_tokens)
        if reply is not None:
            reservation.model = reply.response_metadata.get("model_name") or reservation.model
            asked = [{"name": each["name"], "arguments": shown_arguments(each["args"])} for each in reply.tool_calls]
            described: Any = {"text": shown(reply.text), "tool_calls": asked, "usage": asdict(reservation.used)}
            self._ended.append(described | {"model": reservation.model, "cost": reservation.cost, "sent": call.sent})
        try:
            await reservation.__aexit__(None, None, None)
        finally:
            call.has_ended = True
            self._stream()

    def emit(self, item: Plain) -> None:
        """Add to the task's stream without waiting for the event loop, which the caller may be blocking."""
        self._loop.call_soon_threadsafe(self._emit, item)

    def take(self) -> list[Plain]:
        """Return the calls that have ended since the last time, in the form that views read."""
        return [self._ended.popleft() for _ in range(len(self._ended))]

    async def close(self) -> None:
        """Charge the calls that were cut off, at their maximum cost."""
        while self._open:
            await self._open.popitem()[1].reservation.__aexit__(None, None, None)

    def _emit(self, item: Plain) -> None:
        with suppress(ValueError):  # the stream is full, which fails the attempt at its end
            emit(item)

    def _stream(self) -> None:
        with self._lock:
            while self._streaming:
                call = self._streaming[0]
                if not call.has_turn:
                    call.has_turn, self._turns = True, self._turns + 1
                    self.emit({"type": "turn", "turn": self._turns})
                has_ended = call.has_ended
                while call.unstreamed:
                    text = call.unstreamed.pop(0).encode(errors="replace").decode()
                    for start in range(0, len(text), _PIECE_CHARS):
                        self.emit({"type": "text", "text": text[start : start + _PIECE_CHARS]})
                if not has_ended:
                    break
                self._streaming.popleft()


def _reply_in(outcome: LLMResult | BaseException) -> AIMessage | None:
    if not isinstance(outcome, LLMResult) or not any(outcome.generations):
        return None
    generation = outcome.generations[0][0]
    message = getattr(generation, "message", None)
    return message if isinstance(message, AIMessage) else AIMessage(generation.text)


def _usage_of(reply: AIMessage | None, input_tokens: int) -> Usage:
    if reply is None:
        return Usage(input_tokens, 0)
    if not (usage := reply.usage_metadata) or not usage["input_tokens"] + usage["output_tokens"]:
        return Usage(input_tokens, len(f"{reply.text}{reply.tool_calls or ''}") // _BYTES_PER_TOKEN + 1)
    details = usage.get("input_token_details", {})
    cached, written = details.get("cache_read") or 0, details.get("cache_creation") or 0
    return Usage(usage["input_tokens"], usage["output_tokens"], cached_tokens=cached, cache_write_tokens=written)
