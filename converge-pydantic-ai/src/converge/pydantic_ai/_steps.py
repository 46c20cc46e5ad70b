"""The operations of one run as steps. They are keyed by turn, so a changed prompt does not break a replay."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from pydantic_ai.durable_exec import (
    DurableOperation,
    DurableOperationBackend,
    JournalOperationNamer,
    ModelCompactMessagesId,
    ModelRequestId,
    ToolsetCallToolId,
    durable_unit_scope,
)

from converge.app import TaskFailed, emit
from converge.pydantic_ai._model import charged, described, model_error, response_in
from converge.pydantic_ai._tools import ToolSteps

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from pydantic_ai.durable_exec import BoundDurableOperation, ModelRequestParams

    from converge.app import Journal
    from converge.core.plain import Plain

__all__ = ["Steps"]

_PIECE_CHARS = 16_384
_Operation = DurableOperation[Any, Any, Any]


class Steps(DurableOperationBackend[None]):
    """Records the run `run_id`. If it `emits`, it writes to the task's stream, and if it `streams`, text comes live."""

    def __init__(self, journal: Journal, run_id: str, *, emits: bool = False, streams: bool = False) -> None:
        self.run_id, self.streams = run_id, streams
        self.tools = ToolSteps(journal, self._key, self._emit)
        self._journal, self._emits = journal, emits
        self._counts: Counter[str] = Counter()
        self._has_text = False  # of the present model call

    def bind(self, operation: _Operation) -> BoundDurableOperation[Any, Any, Any]:
        return cast("BoundDurableOperation[Any, Any, Any]", _Bound(operation, partial(self._dispatch, operation)))

    def config_for_tool(self, operation: _Operation, *, tool: object | None, tool_name: str) -> None:
        return None

    def registrations(self) -> Sequence[Callable[..., object]]:
        return ()

    async def on_text(self, text: str) -> None:
        """Emit a part of the model's reply."""
        self._has_text = True
        for start in range(0, len(text), _PIECE_CHARS):
            await self._emit({"type": "text", "text": text[start : start + _PIECE_CHARS]})

    async def _emit(self, item: Plain) -> None:
        if self._emits:
            await emit(item)

    def _key(self, *parts: object) -> str:
        """Return the key of the next step that has these `parts`. A turn may repeat one, in another asyncio task."""
        what = ascii((self.run_id, *parts))
        self._counts[what] += 1
        return f"{what}:{self._counts[what]}"

    async def _dispatch(self, operation: _Operation, params: Any) -> object:  # noqa: ANN401  # depends on the operation
        kind = operation.operation_id
        if isinstance(kind, ModelRequestId):
            stored = await self._model(operation, kind.model_name, params)
        elif isinstance(kind, ToolsetCallToolId):
            stored = await self.tools.call(params, partial(_perform, operation))
        else:
            name = JournalOperationNamer("agent").operation_name(kind).removeprefix("agent__")
            body = partial(_compact if isinstance(kind, ModelCompactMessagesId) else _perform, operation, params)
            call_id = getattr(getattr(params, "run_context", None), "tool_call_id", None)
            stored = await self._journal.step(name, {}, body, key=self._key(name, call_id))
        return operation.result_codec.load(stored)

    async def _model(self, operation: _Operation, model: str, params: ModelRequestParams) -> Plain:
        ctx, raised = params.run_context, list[Exception]()

        async def ask() -> dict[str, Any]:
            self._has_text = False
            await self._emit({"type": "turn", "turn": ctx.run_step})
            try:
                async with charged(model, params.messages, params.model_settings) as call:
                    with durable_unit_scope():
                        result = await operation.handler(replace(params, model_settings=call.settings))
                    call.settle(response := response_in(result))
            except Exception as error:
                raised.append(error)
                raise
            if not self._has_text:
                await self.on_text(response.text or "")
            return described(params.messages, response, call) | {
                "response": operation.result_codec.dump(result),
                "tools": self.tools.schemas(response),
            }

        try:
            stored: Any = await self._journal.step("model", {}, ask, key=self._key(ctx.run_step))
        except TaskFailed as failed:  # fallbacks and hooks go by the type of the error
            if (error := raised[0] if raised else model_error(model, failed.reason)) is None:
                raise
            raise error from failed
        await self.tools.restore_changed(ctx, stored["tools"], stored["tool_calls"])
        return stored["response"]  # type: ignore[no-any-return]  # from `ask`


@dataclass
class _Bound:
    operation: _Operation
    dispatch: Callable[[Any], Awaitable[object]]

    async def __call__(self, params: object, *, config: object | None = None) -> object:
        return await self.dispatch(params)


async def _perform(operation: _Operation, params: object) -> Any:  # noqa: ANN401  # JSON
    with durable_unit_scope():
        return operation.result_codec.dump(await operation.handler(params))


async def _compact(operation: _Operation, params: Any) -> Plain:  # noqa: ANN401  # ModelCompactMessagesParams
    request = params.request_context
    async with charged(request.model.model_name, request.messages, request.model_settings) as call:
        stored: Plain = await _perform(operation, params)
        call.settle(operation.result_codec.load(stored))
    return stored
