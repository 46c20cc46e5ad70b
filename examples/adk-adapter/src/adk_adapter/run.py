"""The calls of an added agent. Each is a step, whose result is stored."""

from collections import Counter
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any
lazy from collections.abc import Iterator

from google.adk.models import BaseLlm, LlmRequest, LlmResponse
from google.adk.tools.tool_confirmation import ToolConfirmation
lazy from google.adk.tools import BaseTool, ToolContext

from adk_adapter import messages, models, tools
from converge.adapters import AgentSteps
from converge.app import current_call
lazy from converge.core.plain import Plain
lazy from converge.extensions.llm import Guard
lazy from converge.extensions.llm.adapters import Conversation

current_run: ContextVar[Run | None] = ContextVar("adk_run", default=None)


@contextmanager
def using_run(run: Run | None) -> Iterator[None]:
    """Send the calls of the ADK agents in the block to `run`."""
    with current_run.set(run):
        yield


class Run:
    """One attempt at a task."""

    def __init__(self, guard: Guard, conversation: Conversation) -> None:
        self.guard = guard
        self.conversation = conversation
        self.steps = AgentSteps()
        self.requests_by_agent: Counter[str] = Counter()

    async def ask_model(self, agent_name: str, model: BaseLlm, request: LlmRequest, *, stream: bool) -> LlmResponse:
        """Return the whole reply to `request`, from the model or from the store."""
        self.conversation.admit()  # ADK's callbacks have let the request pass

        # Each agent counts for itself, because parallel agents may come in another order in a replay.
        self.requests_by_agent[agent_name] += 1
        key = f"{agent_name}:{self.requests_by_agent[agent_name]}"
        turn = self.requests_by_agent.total()

        async def ask() -> Plain:
            models.drop_unlisted_tools(request, current_call().rights)
            call = models.prepare_call(self.guard, model, request, turn=turn)
            send = partial(models.fetch_reply, call, model, request, stream=stream)
            response = await call.run(send, shorten=partial(models.drop_older_turns, request))
            for position, function_call in enumerate(response.get_function_calls()):
                if not function_call.id:  # ADK would draw a new id in each replay
                    function_call.id = f"adk-{len(request.contents)}-{turn}-{position}"
            return {**call.described(), "response": messages.dump(response)}

        stored = await self.steps.ask_model(ask, key=key)
        tools.intercept_calls(request, partial(self.call_tool, key), handles_approval=True)
        return messages.load(LlmResponse, stored["response"])

    async def call_tool(
        self, request_key: str, tool: BaseTool, *, args: dict[str, Any], tool_context: ToolContext
    ) -> object:
        """Return the tool's result for the model. `ToolUse.run` applies all of Converge's rules."""
        needs_approval = bool(await tool.check_require_confirmation(args, tool_context))
        traits = tools.traits_of(tool, approval=needs_approval)
        use = self.steps.use(traits, args, key=f"{request_key}:{tool_context.function_call_id}")
        outcome = await use.run(partial(run_tool, tool, args, tool_context), shown=lambda stored: stored["result"])
        if outcome.status != "done":
            return {"error": outcome.error}
        return tools.restore_result(outcome.value, tool_context)


async def run_tool(tool: BaseTool, arguments: dict[str, Any], context: ToolContext, is_approved: bool) -> Plain:
    """Run a call that is allowed, and return what its step stores."""
    if is_approved:
        context.tool_confirmation = ToolConfirmation(confirmed=True)
    with using_run(None):  # steps do not nest, so an agent inside the tool has none
        result = await tool.run_async(args=arguments, tool_context=context)
    return tools.dump_result(result, context)
