"""Following a run through LangChain's callbacks, which reach subgraphs, tools and models at any depth."""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from attrs import evolve
from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import HumanMessage
from langchain_core.runnables import ensure_config
from langgraph.constants import START
from langgraph.errors import GraphBubbleUp

from converge.langgraph._values import shown_arguments

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator
    from uuid import UUID

    from langchain_core.messages import BaseMessage
    from langchain_core.outputs import LLMResult

    from converge.core.tools import ToolCall
    from converge.langgraph._models import ModelCalls

__all__ = ["AsyncCallbacks", "Callbacks"]

_TASK_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")  # a resubmitted task has other ones


class _Scope(NamedTuple):
    """A node or tool that runs. `made` counts the equal calls that it makes."""

    call: ToolCall
    namespace: str | None
    made: defaultdict[str, Iterator[int]]

    def inner(self, name: str, what: str, namespace: str | None) -> _Scope:
        key = hashlib.sha256(json.dumps([self.call.once_key, name, what]).encode()).hexdigest()[:32]
        call = evolve(self.call, tool=name, once_key=key, idempotency_key=f"{self.call.idempotency_key}:{key}")
        return _Scope(call, namespace, defaultdict(count))


class Callbacks(BaseCallbackHandler):
    """Gives each node and tool its `current_call`, awaits `enter` before a node, and passes model calls to `models`.

    Where sync code blocks in this handler, async code awaits `AsyncCallbacks`. LangChain calls both: async code calls
    that one first, and sync code calls it last and ignores its errors. Whichever comes first does the work.
    """

    raise_error = run_inline = True

    def __init__(
        self,
        call: ToolCall,
        models: ModelCalls,
        enter: Callable[[UUID, str], Coroutine[Any, Any, None]],
        leave: Callable[[UUID], None],
    ) -> None:
        self.models, self._enter, self._leave = models, enter, leave
        self._loop, self._loop_thread = asyncio.get_running_loop(), threading.current_thread()
        self._root = _Scope(call, None, defaultdict(count))
        self._scopes: dict[UUID | None, _Scope] = {}  # by run
        self._begun: set[UUID] = set()  # by one of the two handlers

    def current_call(self) -> ToolCall:
        """Return the call of the innermost node or tool."""
        run_id = getattr(ensure_config().get("callbacks"), "parent_run_id", None)
        return self._scopes.get(run_id, self._root).call

    def is_first(self, run_id: UUID) -> bool:
        """Return True to the first of the two handlers that is told of the start of a run."""
        self._begun.symmetric_difference_update([run_id])
        return run_id in self._begun

    def begin_chain(self, run_id: UUID, details: dict[str, Any]) -> Coroutine[Any, Any, None] | None:
        """Note the start of a runnable. For a node, return what it has to wait for."""
        if not self.is_first(run_id):
            return None
        outer = self._scopes[run_id] = self._scopes.get(details.get("parent_run_id"), self._root)
        metadata = details.get("metadata") or {}
        name, namespace = metadata.get("langgraph_node"), metadata.get("langgraph_checkpoint_ns")
        if namespace == outer.namespace or name in (None, START):
            return None
        place = _TASK_ID.sub("", repr([namespace, metadata.get("langgraph_step"), metadata.get("langgraph_path")]))
        self._scopes[run_id] = outer.inner(name, place, namespace)
        return self._enter(run_id, name)

    def on_chain_start(self, serialized: object, inputs: object, *, run_id: UUID, **details: Any) -> None:
        if (entering := self.begin_chain(run_id, details)) is None:
            return
        if threading.current_thread() is self._loop_thread:  # a sync subgraph in an async node; no step can be stored
            entering.close()
        else:
            asyncio.run_coroutine_threadsafe(entering, self._loop).result()

    def on_chain_end(self, outputs: object, *, run_id: UUID, **_: Any) -> None:
        self._scopes.pop(run_id, None)
        self._leave(run_id)

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        self.on_chain_end(None, run_id=run_id)

    def on_retriever_start(self, serialized: object, query: str, *, run_id: UUID, **details: Any) -> None:
        self._scopes[run_id] = self._scopes.get(details.get("parent_run_id"), self._root)

    def on_retriever_end(self, documents: object, *, run_id: UUID, **_: Any) -> None:
        self._scopes.pop(run_id, None)

    def on_tool_start(self, serialized: dict[str, Any], input_str: str, *, run_id: UUID, **details: Any) -> None:
        outer, name = self._scopes.get(details.get("parent_run_id"), self._root), serialized["name"]
        arguments = {"input": input_str} if details.get("inputs") is None else details["inputs"]
        text = json.dumps(arguments, sort_keys=True, default=lambda value: re.sub(r" at 0x\w+", "", repr(value)))
        self._scopes[run_id] = outer.inner(name, f"{text}:{next(outer.made[name + text])}", outer.namespace)
        self.models.emit({"type": "tool_call", "name": name, "arguments": shown_arguments(arguments)})

    def on_tool_end(self, output: object, *, run_id: UUID, **_: Any) -> None:
        status = "failed" if getattr(output, "status", None) == "error" else "done"
        self.models.emit({"type": "tool_result", "name": self._scopes.pop(run_id).call.tool, "status": status})

    def on_tool_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        name = self._scopes.pop(run_id).call.tool
        if isinstance(error, Exception) and not isinstance(error, GraphBubbleUp):
            self.models.emit({"type": "tool_result", "name": name, "status": "failed"})

    def on_chat_model_start(
        self, serialized: object, messages: list[list[BaseMessage]], *, run_id: UUID, **details: Any
    ) -> None:
        if self.is_first(run_id):
            _block_on(self.models.begin(run_id, messages[0], details))

    def on_llm_start(self, serialized: object, prompts: list[str], *, run_id: UUID, **details: Any) -> None:
        self.on_chat_model_start(serialized, [[HumanMessage(prompts[0])]], run_id=run_id, **details)

    def on_llm_new_token(self, token: object, *, run_id: UUID, **details: Any) -> None:
        self.models.add_text(run_id, getattr(details.get("chunk"), "text", token))

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **_: Any) -> None:
        if self.models.is_open(run_id):
            _block_on(self.models.end(run_id, response))

    def on_llm_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if self.models.is_open(run_id):
            _block_on(self.models.end(run_id, error))


class AsyncCallbacks(BaseCallbackHandler):
    """The events of `callbacks` that wait, for async code."""

    raise_error = run_inline = True

    def __init__(self, callbacks: Callbacks) -> None:
        self._callbacks, self._models = callbacks, callbacks.models

    async def on_chain_start(self, serialized: object, inputs: object, *, run_id: UUID, **details: Any) -> None:
        if (entering := self._callbacks.begin_chain(run_id, details)) is not None:
            await entering

    async def on_chat_model_start(
        self, serialized: object, messages: list[list[BaseMessage]], *, run_id: UUID, **details: Any
    ) -> None:
        if self._callbacks.is_first(run_id):
            await self._models.begin(run_id, messages[0], details)

    async def on_llm_start(self, serialized: object, prompts: list[str], *, run_id: UUID, **details: Any) -> None:
        await self.on_chat_model_start(serialized, [[HumanMessage(prompts[0])]], run_id=run_id, **details)

    async def on_llm_end(self, response: LLMResult, *, run_id: UUID, **_: Any) -> None:
        if self._models.is_open(run_id):
            await self._models.end(run_id, response)

    async def on_llm_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if self._models.is_open(run_id):
            await self._models.end(run_id, error)


def _block_on(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run `coroutine` on a loop of its own: the caller may be blocking that of the worker."""
    with ThreadPoolExecutor(1) as thread:
        thread.submit(copy_context().run, asyncio.run, coroutine).result()
