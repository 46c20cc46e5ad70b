"""The one hook into ADK. It also reaches the agents that a tool or a task runs itself, which have no steps."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import cache, partial
from typing import Any

from google.adk.agents import LlmAgent
from google.adk.agents.readonly_context import ReadonlyContext
from google.adk.models import BaseLlm, LlmRequest, LlmResponse
from google.adk.tools import BaseTool, ToolContext

from adk_adapter import models, tools
from adk_adapter.run import current_run
from converge.extensions.llm import Guard, InnerCall
from converge.runtime.errors import Refused


@cache
def install_hook() -> None:
    """Give each ADK agent a `GuardedModel` while it runs in a task. Elsewhere, nothing changes.

    A plugin of ADK would not do, as it belongs to one runner, and a tool may make a runner of its own.
    """
    find_own_model = LlmAgent.canonical_model_async

    async def find_model(self: LlmAgent, ctx: ReadonlyContext) -> BaseLlm:
        own_model = await find_own_model(self, ctx)
        if not InnerCall.is_needed():
            return own_model
        return GuardedModel(model=own_model.model, own_model=own_model, agent_name=self.name)

    LlmAgent.canonical_model_async = find_model  # type: ignore[method-assign]  # this is the hook


class GuardedModel(BaseLlm):
    """Stands in for an agent's own model during one request."""

    own_model: BaseLlm
    agent_name: str

    async def generate_content_async(
        self, llm_request: LlmRequest, stream: bool = False
    ) -> AsyncGenerator[LlmResponse]:
        run = current_run.get()
        if run is not None:
            yield await run.ask_model(self.agent_name, self.own_model, llm_request, stream=stream)
            return

        # Inside another model call there is no guard, but the tools may still need approval.
        tools.intercept_calls(llm_request, _call_tool_without_step, handles_approval=False)
        guard = Guard.current()
        if guard is None:
            responses = self.own_model.generate_content_async(llm_request, stream=stream)
        else:
            call = models.prepare_call(guard, self.own_model, llm_request, turn=None)
            responses = call.stream(partial(models.stream_reply, call, self.own_model, llm_request, stream=stream))
        async with aclosing(responses):
            async for response in responses:
                yield response


async def _call_tool_without_step(tool: BaseTool, *, args: dict[str, Any], tool_context: ToolContext) -> object:
    traits = tools.traits_of(tool)
    try:
        async with InnerCall(tool.name, args, read_only=traits.read_only, needs_approval=traits.approval):
            return await tool.run_async(args=args, tool_context=tool_context)
    except Refused as refusal:
        return {"error": f"The call was refused: {refusal}"}
