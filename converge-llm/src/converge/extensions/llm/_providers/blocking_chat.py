"""Blocking calls of asynchronous providers. One event loop in a daemon thread runs them for the whole process."""

import asyncio
import os
import threading
from typing import Any
lazy from collections.abc import AsyncIterator, Coroutine, Iterator

from converge.extensions.llm._providers.completions import parse_messages
lazy from converge.extensions.llm.chat import ChatProvider

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_closing: set[asyncio.Task[None]] = set()
_END = sentinel("_END")


class BlockingChat:
    """A base class that adds `chat` and `chat_stream` to a provider with `complete` and `stream` (`ChatProvider`)."""

    def chat(self: ChatProvider, messages: list[dict[str, Any]], **kwargs: Any) -> str:
        """Return the text of the reply. Blocks the calling thread.

        `messages` are dicts with "role" and "content". `kwargs` are those of `complete`: `tools`, `schema`,
        `max_output_tokens` and `temperature`.
        """
        return wait_for(self.complete(parse_messages(messages), **kwargs)).text

    def chat_stream(self: ChatProvider, messages: list[dict[str, Any]], **kwargs: Any) -> Iterator[str]:
        """Yield the text of the reply as it arrives; each step blocks the calling thread. Arguments as for `chat`."""
        for piece in iterate(self.stream(parse_messages(messages), **kwargs)):
            if isinstance(piece, str):
                yield piece


async def close(resource: object) -> None:
    """Close a provider or a stream, if it has `aclose()`."""
    aclose = getattr(resource, "aclose", None)
    if aclose is not None:
        await aclose()


def blocking_loop(*, start: bool = True) -> asyncio.AbstractEventLoop | None:
    """Return the event loop for blocking calls in this process; None if there is none and `start` is false."""
    global _loop  # one thread for the process
    with _lock:
        if _loop is None and start:
            _loop = asyncio.new_event_loop()
            threading.Thread(target=_loop.run_forever, name="converge-llm-chat", daemon=True).start()
        return _loop


def wait_for[Result](work: Coroutine[object, object, Result]) -> Result:
    """Return the result of `work`. Blocks the calling thread; an interrupted wait cancels `work`."""
    loop = blocking_loop()
    assert loop is not None
    if _is_running(loop):
        work.close()
        raise RuntimeError("a blocking call inside an asynchronous provider would wait for itself; await it instead")
    future = asyncio.run_coroutine_threadsafe(work, loop)
    try:
        return future.result()
    except BaseException:
        future.cancel()
        raise


def iterate[Result](pieces: AsyncIterator[Result]) -> Iterator[Result]:
    """Yield what `pieces` yields. Each step blocks the calling thread; leaving early closes `pieces`."""
    try:
        while (piece := wait_for(_next_piece(pieces))) is not _END:
            yield piece  # type: ignore[misc]  # all but the end marker are results
    finally:
        loop = blocking_loop()
        if loop is not None and _is_running(loop):  # an abandoned stream is garbage-collected in any thread
            _closing.add(task := loop.create_task(close(pieces)))
            task.add_done_callback(_closing.discard)
        else:
            wait_for(close(pieces))


def _is_running(loop: asyncio.AbstractEventLoop) -> bool:
    try:
        return asyncio.get_running_loop() is loop
    except RuntimeError:
        return False


async def _next_piece[Result](pieces: AsyncIterator[Result]) -> Result | object:
    return await anext(pieces, _END)


def _forget_loop() -> None:
    global _loop, _lock  # a forked child does not have the thread, and the lock may be held
    _loop, _lock = None, threading.Lock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_loop)
