"""One call of a LangChain model as the guard sees it."""

import asyncio
import inspect
import logging
import re
import traceback
from collections import deque
from contextlib import aclosing, contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final
lazy from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Generator, Iterable, Iterator

from langchain_core.language_models import BaseChatModel, GenericFakeChatModel
from langchain_core.language_models.chat_models import generate_from_stream
from langchain_core.messages import AIMessage, AIMessageChunk, HumanMessage
from langchain_core.outputs import ChatGenerationChunk, ChatResult, Generation
from langchain_core.runnables import ensure_config
from langgraph.constants import TAG_NOSTREAM
from langgraph.runtime import get_runtime
lazy from langchain_core.messages import BaseMessage
lazy from langchain_core.outputs import ChatGeneration
lazy from langgraph.checkpoint.serde.base import SerializerProtocol

from converge.app import GiveUp
from converge.extensions.llm import BadReply, ChatMessage, Guard, OverBudget, Reply, ToolCall, ToolSpec, Usage
from converge.extensions.llm.adapters import Conversation
from converge.langgraph._model_calls.offers import unchecked_tools, unlisted_functions, within_grants
from converge.langgraph._model_calls.replies import cited_passages, digest_of, dump, load
from converge.langgraph._model_calls.thinking_blocks import (
    mark_reply,
    rejects_thinking,
    with_text_blocks,
    without_dropped_thinking,
    without_thinking,
)
from converge.langgraph._tool_calls.called_tools import called_tools, is_in_tool
from converge.langgraph._values import shown_arguments
lazy from converge.core import tools as core_tools
lazy from converge.core.plain import Plain
lazy from converge.extensions.llm import Budget, ModelCall
lazy from converge.langgraph._live import Streaming
lazy from converge.langgraph._tool_calls.called_tools import CalledTools
lazy from converge.langgraph._tool_calls.kept_results import KeptResults
lazy from converge.langgraph._tool_calls.shown import ShownCalls
lazy from converge.langgraph._tool_calls.tools import GrantedTools
lazy from converge.langgraph._tool_calls.workflows import WorkflowCalls

HAS_FALLBACK: Final = "converge:has_fallback"
run_tags: ContextVar[Collection[str]] = ContextVar("converge_langgraph_tags", default=())  # only callbacks get them
_MAX_CUTS: Final = 2  # after which a call is no longer turned into a stream: some servers give no finish reason
_URL_FIELDS: Final = ("openai_api_base", "base_url", "anthropic_api_url", "api_base")
_ROLES: Final[dict[str, Any]] = {"ai": "assistant", "system": "system", "tool": "tool"}
_REASONS: Final = ("normalized_finish_reason", "finish_reason", "stop_reason", "done_reason", "finish_state")
_FINISH: Final = {"length": "length", "max_tokens": "length", "content_filter": "refused", "error": "invalid"}
_log = logging.getLogger(__name__)


class GraphGuard(Guard):
    """The guard of one run. The runs of an agent share `unmetered`, the models whose streams report no usage."""

    def __init__(
        self,
        prices: Budget,
        turns: int,
        unmetered: set[object],
        denied: list[object],
        *,
        streaming: Streaming,
        shown: ShownCalls,
        has_session: bool,
        called_tools: CalledTools,
        workflows: WorkflowCalls,
        results: KeptResults,
        serde: SerializerProtocol,
        tools: GrantedTools | None = None,
    ) -> None:
        super().__init__(prices=prices, emits=True, holds_text=streaming.holds_text, turns=turns)
        self.streaming = streaming
        self.ended_turns: deque[str] = deque()  # the node of each reply in the stream that no step has counted yet
        self.streamed_nodes: set[str] = set()  # the top-level nodes of this superstep whose model has streamed
        self.cited: deque[dict[str, Any]] = deque()  # the streamed passages that cite, until a step stores them
        self.unmetered = unmetered
        self.denied = denied  # the names and arguments of tool calls
        self.shown = shown
        self.on_prompt: Callable[[list[ChatMessage]], None] = lambda _: None  # called on the event loop
        self.unrecorded_within: Callable[[], core_tools.ToolCall | None] = lambda: None  # see `Callbacks`
        self.has_session = has_session
        self.called_tools = called_tools  # those of the whole task, also in its earlier attempts
        self.workflows = workflows
        self.results = results
        self.serde = serde  # of the graph's checkpoints
        self.tools = tools  # None if the task has no grants
        self.ended: deque[Plain] = deque()  # the calls that no step has stored yet
        self.refusals: dict[str, Exception] = {}  # of the latest call of a node, by its namespace


class _Chunks:
    """The chunks of one attempt at `call`.

    A stream is repeated only while its reader has no chunk. So with `holds_start`, the empty ones that it begins with
    are held back until the model writes.
    """

    def __init__(self, call: ModelCall, *, holds_start: bool) -> None:
        self.all: list[Any] = []
        self._call = call
        self._holds_start = holds_start
        self._released = 0
        self._written_chars = 0

    def add(self, chunk: ChatGenerationChunk) -> list[ChatGenerationChunk]:
        """Pass `chunk` to the call, and return the chunks that the reader is to get now."""
        self.all.append(chunk)
        self._written_chars += _written_chars(chunk)
        self._call.note_written(self._written_chars)
        self._call.add_text(chunk.text)
        return [] if self._holds_start and not self._written_chars else self.release()

    def release(self) -> list[ChatGenerationChunk]:
        """Return the chunks that the reader has yet to get."""
        due = self.all[self._released :]
        self._released = len(self.all)
        return due


class Request:
    """A call of the method `name` of a chat or text model."""

    def __init__(self, name: str, model: Any, messages: Any, /, *args: Any, **kwargs: Any) -> None:  # noqa: ANN401
        guard: Any = Guard.current()
        params = model._get_ls_params(**kwargs)
        tags = run_tags.get()
        url = next(filter(None, (getattr(model, name, None) for name in _URL_FIELDS)), None)
        self._guard = guard if isinstance(guard, GraphGuard) else None  # or the model is in a tool of another framework
        self._unchecked: set[str] = set()  # the tools that are not listed, and that a node might run all the same
        if self._guard is not None and (tools := self._guard.tools) is not None:
            kwargs, left_out = within_grants(kwargs, tools.in_nodes)
            self._unchecked = set() if _is_in_prebuilt_agent() else left_out - tools.in_nodes.keys()
        elif self._guard is None and not _is_in_prebuilt_agent():
            self._unchecked = unlisted_functions(kwargs) - called_tools().in_nodes
        self._name = name
        self._model = model
        self._messages = messages
        self._args = args
        self._kwargs = kwargs
        self._identity = type(model), url, params.get("ls_model_name")
        self._unmetered = set() if self._guard is None else self._guard.unmetered
        self._is_of_graph = self._guard is not None and TAG_NOSTREAM not in tags
        self._live_node: str | None = None  # the top-level node, if this call is in the stream
        if self._guard is not None and self._is_of_graph and not is_in_tool():
            self._live_node = self._guard.streaming.live_node_of(ensure_config()["metadata"])
        self._may_change = not guard.only_charges
        self._has_fallback = self._may_change and (HAS_FALLBACK in tags or _is_in_fallback_middleware())
        self._cuts = 0
        self._may_drop_thinking = self._may_change and isinstance(model, BaseChatModel)
        self._has_dropped_thinking = False
        if self._may_drop_thinking:
            self._messages = without_dropped_thinking([*map(with_text_blocks, messages)])
        prompt = [_chat_message(each) for each in ([messages] if isinstance(messages, str) else messages)]
        self._call = guard.call(
            params.get("ls_model_name") or "",
            prompt,
            tools=[ToolSpec("", str(each), {}) for each in kwargs.get("tools") or ()],
            url=url and str(url),
            vendor=params.get("ls_provider"),
            max_tokens=params.get("ls_max_tokens"),
            emits=self._live_node is not None,
            waits=not self._has_fallback,
            offered=unchecked_tools(model, kwargs, is_in_graph=self._guard is not None),
        )
        self._report_prompt(prompt)
        self._digest = self._digest_for_reruns()
        self._generations: list[ChatGeneration] = []  # of the latest reply

    def run_blocking(self) -> object:
        """Return the result of `_generate`. If the request becomes a stream, a cut one is repeated."""
        if reused := self._reuse_reply():
            return ChatResult(generations=reused)

        def send() -> object:
            # The loop repeats if `_attempt` has suppressed a rejection that a changed request avoids.
            while True:
                with self._attempt("_stream") as (model, is_stream):
                    if is_stream:
                        return self._join([*self._chunks_blocking(model)])
                    return self._finish_whole_reply(model._generate(self._messages, *self._args, **self._kwargs))

        with self._record_outcome():
            return self._call.run_blocking(send, shorten=self._shorten)

    async def run(self) -> object:
        """Like `run_blocking`."""
        if reused := self._reuse_reply():
            return ChatResult(generations=reused)

        async def send() -> object:
            # The loop repeats if `_attempt` has suppressed a rejection that a changed request avoids.
            while True:
                with self._attempt("_astream") as (model, is_stream):
                    if is_stream:
                        return self._join([chunk async for chunk in self._chunks(model)])
                    return self._finish_whole_reply(await model._agenerate(self._messages, *self._args, **self._kwargs))

        with self._record_outcome():
            return await self._call.run(send, shorten=self._shorten)

    def stream_blocking(self) -> Iterator[object]:
        """Yield the chunks of `_stream` as they arrive. A cut stream ends with `BadReply`."""
        if reused := self._reuse_reply():
            yield reused[0]
            return

        def send() -> Generator[object]:
            # The loop repeats if `_attempt` has suppressed a rejection that a changed request avoids.
            while True:
                with self._attempt("_stream") as (model, _):
                    yield from self._chunks_blocking(model)
                    return

        with self._record_outcome():
            yield from self._call.stream_blocking(send, shorten=self._shorten)

    async def stream(self) -> AsyncIterator[object]:
        """Like `stream_blocking`."""
        if reused := self._reuse_reply():
            yield reused[0]
            return

        async def send() -> AsyncGenerator[object]:
            # The loop repeats if `_attempt` has suppressed a rejection that a changed request avoids.
            while True:
                with self._attempt("_astream") as (model, _):
                    async for chunk in self._chunks(model):
                        yield chunk
                    return

        with self._record_outcome():
            async with aclosing(self._call.stream(send, shorten=self._shorten)) as chunks:
                async for chunk in chunks:
                    yield chunk

    def _report_prompt(self, prompt: list[ChatMessage]) -> None:
        """Pass `prompt` to `on_prompt`, unless it is known to be a guardrail's, which has the unchecked message."""
        guard = self._guard
        if guard is None or not self._is_of_graph:
            return
        if guard.streaming.may_answer(ensure_config()["metadata"]):
            guard.call_in_order(partial(guard.on_prompt, prompt))

    def _digest_for_reruns(self) -> str | None:
        """Return the digest of the request, or None if no rerun could reuse its reply."""
        if self._guard is None or not self._guard.shown.steps.may_start_over:
            return None
        if not isinstance(self._model, BaseChatModel):
            return None
        options = {name: value for name, value in self._kwargs.items() if name != "run_manager"}
        is_stream = "stream" in self._name  # whose reply has another form
        return digest_of(self._model, self._messages, [repr(self._identity), is_stream, self._args, options])

    def _reuse_reply(self) -> list[ChatGeneration]:
        """Take the reply to an equal request of an earlier run as this call's. Return [] if there is none."""
        guard = self._guard
        if guard is None or self._digest is None:
            return []
        stored = guard.shown.steps.take_earlier_reply(self._digest)
        if stored is None:
            return []
        generations = load(guard.serde, stored["generations"])
        self._refuse_unchecked(call["name"] for call in stored["tool_calls"])
        self._call.stream_reused(generations[0].text)
        self._generations = generations
        self._note_ended(guard, stored)
        return generations

    def _note_ended(self, guard: GraphGuard, described: Plain) -> None:
        """Leave the finished call to the next step, which stores it."""
        guard.ended.append(described)
        if self._live_node is not None:
            guard.ended_turns.append(self._live_node)
            guard.streamed_nodes.add(self._live_node)
            if self._generations and not guard.streaming.holds_text:
                guard.cited.extend(cited_passages(getattr(self._generations[0], "message", None)))

    def _describe_for_step(self, serde: SerializerProtocol) -> dict[str, Any]:
        """Return the finished call as its step keeps it."""
        described: dict[str, Any] = self._call.described()
        if self._digest is not None and self._generations and (generations := dump(serde, self._generations)):
            described |= {"request": self._digest, "generations": generations}
        return described

    def _chunks_blocking(self, model: Any) -> Iterator[ChatGenerationChunk]:  # noqa: ANN401  # chat or text
        chunks = _Chunks(self._call, holds_start=self._may_change)
        for chunk in model._stream(self._messages, *self._args, **self._stream_options()):
            self._mark_if_thinking_lost(chunk)
            yield from chunks.add(chunk)
        self._finish_stream(chunks.all)
        yield from chunks.release()

    async def _chunks(self, model: Any) -> AsyncIterator[ChatGenerationChunk]:  # noqa: ANN401  # chat or text
        chunks = _Chunks(self._call, holds_start=self._may_change)
        async for chunk in model._astream(self._messages, *self._args, **self._stream_options()):
            self._mark_if_thinking_lost(chunk)
            for due in chunks.add(chunk):
                yield due
        self._finish_stream(chunks.all)
        for due in chunks.release():
            yield due

    @contextmanager
    def _record_outcome(self) -> Iterator[None]:
        """Enclose a model call, and leave its outcome on the `GraphGuard`.

        A finished call waits there for the next step. A refusal is kept under the namespace of its node, so that
        `Callbacks.on_chain_end` notices if the node passes it off as a reply.
        """
        node = ensure_config()["metadata"].get("langgraph_checkpoint_ns", "")
        refusals = {} if self._guard is None else self._guard.refusals
        refusals.pop(node, None)
        try:
            yield
        except (OverBudget, BadReply) as refusal:
            refusals[node] = refusal
            raise
        if self._guard is not None:
            self._note_ended(self._guard, self._describe_for_step(self._guard.serde))

    @contextmanager
    def _attempt(self, method: str) -> Iterator[tuple[Any, bool]]:
        """Yield the model to call, and whether to stream. Suppresses a rejection that the next attempt avoids."""
        model = self._model
        is_metered = self._may_change and self._identity not in self._unmetered
        is_turned = is_metered and "stream" not in self._name and self._can_stream(method)
        is_stream = is_turned or "stream" in self._name
        asks_for_usage = is_stream and is_metered and not getattr(model, "stream_usage", True) and not _is_off(model)
        try:
            yield model.model_copy(update={"stream_usage": True}) if asks_for_usage else model, is_stream
        except Exception as error:
            if rejects_thinking(error) and self._drop_thinking():
                _log.warning("earlier thinking is left out, because of %s", error)
                return
            is_rejected = getattr(error, "status_code", None) in (400, 422) and re.search(r"\bstream", str(error))
            if not (is_rejected and (is_turned or asks_for_usage)):
                raise
            self._unmetered.add(self._identity)

    def _drop_thinking(self) -> bool:
        """Leave the thinking of earlier replies out of the request, and return whether it had any."""
        thinking = getattr(self._model, "thinking", None)
        has_own_rule = isinstance(thinking, dict) and "block_binding" in thinking  # the graph's author has chosen
        if has_own_rule or not self._may_drop_thinking:
            return False
        messages = without_thinking(self._messages)
        if messages == self._messages:
            return False
        self._messages = messages
        self._has_dropped_thinking = True
        return True

    def _mark_if_thinking_lost(self, generation: ChatGeneration) -> None:
        """Mark a reply, or a chunk of one, if its request has lost its thinking."""
        if self._has_dropped_thinking:
            mark_reply(generation)

    def _can_stream(self, method: str) -> bool:
        """Return whether a stream would give the same reply. That of LangChain's fake model has no tool calls."""
        model = self._model
        if not isinstance(model, BaseChatModel) or isinstance(model, GenericFakeChatModel) or _is_off(model):
            return False
        choices = self._kwargs.get("n") or getattr(model, "n", None) or 1  # a stream would mix several
        is_useful = self._is_of_graph and self._cuts < _MAX_CUTS and choices == 1
        options: dict[str, Any] = {"stream": True, **self._kwargs}
        return is_useful and model._should_stream(async_api=method == "_astream", **options)

    def _stream_options(self) -> dict[str, Any]:
        return {name: value for name, value in self._kwargs.items() if name != "run_manager" or "stream" in self._name}

    def _finish_whole_reply(self, result: Any) -> object:  # noqa: ANN401  # of a chat or text model
        """Have the `ModelCall` charge and check the `result` of a call without a stream, and return that result."""
        for generation in result.generations:
            self._mark_if_thinking_lost(generation)
        self._generations = result.generations
        first = next(iter(result.generations), None)
        self._finish(_reply(first[0] if isinstance(first, list) else first, result.llm_output or {}, "stop"))
        return result

    def _join(self, chunks: list[ChatGenerationChunk]) -> ChatResult:
        """Join `chunks` as LangChain does, into the result that `_generate` would have returned."""
        content = chunks[-1].message.content[:0] if chunks else ""
        last = ChatGenerationChunk(message=AIMessageChunk(content=content, chunk_position="last"))
        result = generate_from_stream(iter([*chunks, last]))
        for generation in result.generations:
            generation.message = with_text_blocks(generation.message)
        self._generations = result.generations
        return result

    def _finish_stream(self, chunks: list[Any]) -> None:
        """Join the `chunks` of an ended stream, and have the `ModelCall` charge and check that reply."""
        model = self._model
        merged = Generation(text="".join(chunk.text for chunk in chunks))
        if chunks and isinstance(model, BaseChatModel):
            merged = chunks[0] + chunks[1:]
            self._generations = [merged]
        is_vendor = hasattr(model, "stream_usage") or "model_provider" in _metadata(merged)
        has_reasons = getattr(model, "require_finish_signal", False)  # fake and custom models give no reason
        # If the model is known to give a finish reason, a stream without one was cut. For others, "stop" is assumed.
        reply = _reply(merged, {}, "" if has_reasons or (has_reasons is None and is_vendor) else "stop")
        self._cuts += not reply.finish
        self._finish(reply)
        if reply.usage == Usage():
            self._unmetered.add(self._identity)

    def _finish(self, reply: Reply) -> None:
        self._call.finish(reply)
        self._refuse_unchecked(call.name for call in reply.tool_calls)

    def _refuse_unchecked(self, names: Iterable[str]) -> None:
        """Raise `GiveUp` if the model has called a tool that `may` does not list, and that is in no tool node."""
        for name in names:
            if name in self._unchecked:  # the node may pass it to a plain function, where nothing checks it
                raise GiveUp(f"the grant of this task does not allow {name}")

    def _shorten(self) -> bool:
        """Replace the older half of a session's earlier turns by a notice, in this request. Instructions stay."""
        starts = [at for at, each in enumerate(self._messages) if _begins_turn(each)]
        if self._guard is None or not self._guard.has_session or self._has_fallback or len(starts) < 2:
            return False
        start = starts[len(starts) // 2]
        instructions = [message for message in self._messages[:start] if message.type == "system"]
        notice = [HumanMessage(Conversation.GAP.question), AIMessage(Conversation.GAP.answer)]
        self._messages = [*instructions, *notice, *self._messages[start:]]
        return True


def _begins_turn(message: object) -> bool:
    return isinstance(message, HumanMessage) and message.content != Conversation.GAP.question


def _written_chars(chunk: ChatGenerationChunk) -> int:
    """Return the size of the text, the reasoning and the tool calls in `chunk`."""
    message = getattr(chunk, "message", None)
    if not isinstance(message, AIMessageChunk):  # of a text model
        return len(chunk.text)
    reasoning = [block.get("reasoning") for block in message.content_blocks]
    arguments = [call["args"] for call in message.tool_call_chunks]
    return sum(len(text) for text in (chunk.text, *reasoning, *arguments) if isinstance(text, str))


def _is_off(model: BaseChatModel) -> bool:
    """Return whether the graph's author has said that the streams of `model` are not to ask for usage."""
    return "stream_usage" in model.model_fields_set and getattr(model, "stream_usage", None) is False


def _is_in_prebuilt_agent() -> bool:
    """Return whether `create_agent` has made the running node, so that a tool node gets its tool calls."""
    return ensure_config()["metadata"].get("ls_integration") == "langchain_create_agent"


def _is_in_fallback_middleware() -> bool:
    """Return whether a `ModelFallbackMiddleware` of this node has another model to try.

    A compiled agent holds its bound methods, which cannot be wrapped any more. An async one waits in another task.
    """
    frames: list[Any] = [frame for frame, _ in traceback.walk_stack(None)]
    with suppress(RuntimeError):  # this thread has no event loop
        for task in asyncio.all_tasks():
            frames += _waiting_frames(task)
    methods = ("ModelFallbackMiddleware.wrap_model_call", "ModelFallbackMiddleware.awrap_model_call")
    return any(
        names["request"].runtime is get_runtime() and names.get("fallback_model") is not names["self"].models[-1]
        for names in (frame.f_locals for frame in frames if frame and frame.f_code.co_qualname in methods)
    )


def _waiting_frames(task: asyncio.Task[Any]) -> list[Any]:
    """Return the frames of the coroutines that `task` is in. A middleware is not the outermost one."""
    frames = []
    coroutine: Any = task.get_coro()
    while hasattr(coroutine, "cr_frame"):
        frames.append(coroutine.cr_frame)
        coroutine = coroutine.cr_await
        # LangSmith traces a middleware with a generator that steps through its coroutine by hand.
        if inspect.isgenerator(coroutine) and coroutine.gi_frame is not None:
            coroutine = next(filter(inspect.iscoroutine, coroutine.gi_frame.f_locals.values()), None)
    return frames


def _chat_message(message: BaseMessage | str) -> ChatMessage:
    if isinstance(message, str):
        return ChatMessage("user", message)
    return ChatMessage(_ROLES.get(message.type, "user"), str(message.text))


def _metadata(generation: Generation | None) -> dict[str, Any]:
    message = getattr(generation, "message", None)
    return (getattr(generation, "generation_info", None) or {}) | getattr(message, "response_metadata", {})


def _reply(generation: Generation | None, output: dict[str, Any], default_finish: str) -> Reply:
    metadata = output | _metadata(generation)
    message = getattr(generation, "message", None)
    reason = next((str(metadata[name]).lower() for name in _REASONS if metadata.get(name)), None)
    counts: Any = getattr(message, "usage_metadata", None) or {}
    details = counts.get("input_token_details", {})  # a service tier is a prefix of their names
    input_tokens = counts.get("input_tokens", 0)
    # Some vendors count thinking only in the total.
    output_tokens = max(counts.get("output_tokens", 0), counts.get("total_tokens", 0) - input_tokens)
    usage = Usage(
        input_tokens,
        output_tokens,
        cached_tokens=sum(count or 0 for name, count in details.items() if name.endswith("cache_read")),
        cache_write_tokens=sum(count or 0 for name, count in details.items() if name.endswith("cache_creation")),
    )
    asked = getattr(message, "tool_calls", ())
    calls = tuple(ToolCall(each["id"] or "", each["name"], shown_arguments(each["args"])) for each in asked)
    finish = default_finish if reason is None else _FINISH.get(reason, "stop")
    return Reply(str(getattr(generation, "text", "")), calls, usage, metadata.get("model_name") or "", finish)
