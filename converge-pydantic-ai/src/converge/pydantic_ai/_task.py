"""A task as one run of an agent: its prompt, the type of its result, and its session."""

from __future__ import annotations

import json
import logging
import operator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial, reduce
from typing import TYPE_CHECKING, Any

from pydantic_ai import (
    BinaryContent,
    ModelMessage,
    ModelRequest,
    ModelResponse,
    ModelRetry,
    RunContext,
    StructuredDict,
    TextPart,
    ToolCallPart,
    ToolOutput,
)
from pydantic_ai.capabilities import AbstractCapability, ReinjectSystemPrompt
from pydantic_ai.durable_exec import is_non_retryable

from converge.app import GiveUp, answer_validator, current_journal
from converge.core.plain import parse_json, to_json
from converge.core.tools import as_plain, value_schema
from converge.extensions.llm import result_validator, task_message
from converge.pydantic_ai._durable import Durability, DurableAgent
from converge.pydantic_ai._reading import has_validators, output_types
from converge.pydantic_ai._steps import Steps

if TYPE_CHECKING:
    from collections.abc import Callable

    from pydantic_ai.models import ModelRequestContext

    from converge.core.plain import Plain
    from converge.core.task import Task
    from converge.extensions.llm import MemoryWindow
    from converge.pydantic_ai._agent import PydanticAIOptions

__all__ = ["run_task"]

_REPORT = "final_result"
_log = logging.getLogger(__name__)


async def run_task(agent: DurableAgent[Any, Any], task: Task, deps: object, options: PydanticAIOptions) -> Plain:
    """Return the result of `task`. Raises `GiveUp` for what Pydantic AI says that no retry can change."""
    journal, request = current_journal(), task_message(task)
    files = [BinaryContent(each.data, media_type=each.media_type) for each in request.attachments]
    pairs: Any = await journal.load_session() or []  # as LLMAgent stores them, so that a pool can have both
    history: list[ModelMessage] = []
    for question, answer in _latest(pairs, options.memory):
        history += [ModelRequest.user_text_prompt(question), ModelResponse([TextPart(answer)])]
    schema = None if task.outputs in (None, _schema_of(agent.output_type)) else task.outputs
    capabilities: list[AbstractCapability[Any]] = [ReinjectSystemPrompt()] if history else []
    if (read_answer := answer_validator(task)) is not None:
        if has_validators(agent):  # they take only the agent's own type
            schema = None
        else:
            capabilities.append(_AnswerInText(read_answer))
    steps = Steps(journal, "", emits=True, streams=options.stream)
    try:
        output_type: Any = None if schema is None else _output_type(schema, read_answer)
        run = await agent.wrapped.run(
            [request.content, *files] if files else request.content,
            output_type=output_type,
            message_history=history,
            deps=deps,
            capabilities=[*capabilities, Durability(steps)],
            infer_name=False,
        )
    except Exception as error:
        if is_non_retryable(error):
            raise GiveUp(f"{type(error).__name__}: {error}") from error
        raise
    result = as_plain(run.output, "the output of the agent")
    try:
        result = result if read_answer is None else read_answer(result)
    except ValueError as error:
        raise GiveUp(f"the output of the agent is no {task.evaluator}: {error}") from None
    answer = result if isinstance(result, str) else json.dumps(to_json(result), ensure_ascii=False)
    await journal.save_session(_latest([*pairs, [request.content, answer]], options.memory))
    return result


@dataclass
class _AnswerInText(AbstractCapability[Any]):
    """Takes a text that is a clear answer as a report. To allow text output would let every model reply in prose."""

    read_answer: Callable[[object], Plain]

    async def after_model_request(
        self, ctx: RunContext[Any], *, request_context: ModelRequestContext, response: ModelResponse
    ) -> ModelResponse:
        if response.text and not response.tool_calls and response.finish_reason in (None, "stop"):
            with suppress(ValueError):
                report = ToolCallPart(_REPORT, {"result": self.read_answer(response.text)}, f"text-{ctx.run_step}")
                return replace(response, parts=[*response.parts, report])
        return response


def _latest(pairs: list[Any], window: MemoryWindow) -> list[Any]:
    """Return the last questions and answers that fit into `window`."""
    kept = pairs[max(0, len(pairs) - window.messages // 2) :]
    while sum(len(text.encode()) for pair in kept for text in pair) > window.bytes:
        del kept[0]
    if dropped := 2 * (len(pairs) - len(kept)):
        _log.warning("a session drops its %d oldest messages; raise the option memory to keep more", dropped)
    return kept


def _schema_of(output_type: object) -> Plain:
    """Return what `returning` asks for if it names the agent's own type, whose validators then stay in force."""
    with suppress(TypeError):
        return value_schema(reduce(operator.or_, output_types(output_type)))
    return None


def _as_written(ctx: RunContext[Any], arguments: Any) -> Any:  # noqa: ANN401  # JSON
    """Return the arguments of the current call with the digits that the model wrote; pydantic makes floats of them."""
    response = next((each for each in reversed(ctx.messages) if isinstance(each, ModelResponse)), None)
    for call in response.tool_calls if response else ():
        if call.tool_call_id == ctx.tool_call_id and isinstance(call.args, str):
            with suppress(ValueError):
                if json.loads(call.args) == arguments:  # a hook may have changed them
                    return json.loads(call.args, parse_float=partial(parse_json, exact=True))
    return arguments


def _output_type(schema: Any, read_answer: Callable[[object], Plain] | None) -> ToolOutput[Plain]:  # noqa: ANN401  # JSON
    """Return an output that fits `schema`. The model gives it as `{"result": …}`, since arguments are an object."""
    definitions = {key: schema[key] for key in ("$defs", "definitions") if key in schema}
    result = {key: value for key, value in schema.items() if key not in definitions}
    enclosing = {"type": "object", "properties": {"result": result}, "required": ["result"], **definitions}
    checked = result_validator(enclosing)

    async def report(ctx: RunContext[Any], arguments: Any) -> Any:  # noqa: ANN401  # replaced below
        try:
            if read_answer is not None:
                return read_answer(arguments)
            arguments = checked(_as_written(ctx, arguments))
        except ValueError as error:
            raise ModelRetry(str(error)) from None
        return arguments["result"]

    report.__annotations__["arguments"] = StructuredDict(enclosing)
    return ToolOutput(report, name=_REPORT, description="Report the result. This ends the task.")
