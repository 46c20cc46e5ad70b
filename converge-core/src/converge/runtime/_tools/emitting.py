"""Passing what a worker process emits and spends to its runtime, over the channel of the call."""

from __future__ import annotations

import os
import threading
from functools import partial
from typing import TYPE_CHECKING, Any

from converge.runtime._budget_records import access, through_runtime
from converge.runtime._emitting import NO_TASK, current_writer, to_runtime
from converge.runtime._tools.frames import CANCELLED, encode, receive

if TYPE_CHECKING:
    import mmap
    import socket

    from converge.core.plain import Plain

__all__ = ["ItemSender", "accept_item"]


class ItemSender:
    """In a worker: sends what is emitted during a `with` block, and raises the runtime's refusals. Thread-safe."""

    def __init__(self, channel: socket.socket, flags: mmap.mmap) -> None:
        self._channel, self._flags = channel, flags
        self._lock = threading.Lock()
        self._process: int | None = os.getpid()

    def __enter__(self) -> None:
        to_runtime.set(partial(self._send, "emit"))
        through_runtime.set(partial(self._send, "budget"))

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._process = None

    def _send(self, *frame: Plain) -> Any:  # noqa: ANN401  # plain data
        with self._lock:
            if self._process != os.getpid():  # a fork, or a thread that outlives its call, would garble the channel
                raise RuntimeError(NO_TASK)
            if self._flags[CANCELLED]:  # nobody would answer
                if frame[0] == "emit":  # an error would cut the clean-up short
                    return None
                raise RuntimeError(NO_TASK)
            self._channel.sendall(encode([*frame]))
            match receive(self._channel):
                case ["ok", answer]:
                    return answer
                case [kind, text]:
                    raise ValueError(text) if kind == "invalid" else RuntimeError(text)
        return None


async def accept_item(kind: str, *arguments: Plain) -> bytes:
    """In the runtime: queue the item of a worker, or access a budget, and return the frame of the reply."""
    if (writer := current_writer.get()) is None:
        return encode(["failed", NO_TASK])
    try:
        if kind == "budget":
            return encode(["ok", await writer._run(access, writer._tasks.store, *arguments)])
        writer.add(arguments[0])
    except Exception as error:  # noqa: BLE001  # raised in the worker
        return encode(["invalid" if isinstance(error, ValueError) else "failed", str(error)])
    await writer.drain()
    return encode(["ok"])
