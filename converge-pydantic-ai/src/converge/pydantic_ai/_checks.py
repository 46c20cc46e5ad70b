"""Which parts of an agent may block or change a text, so that the original stays out of streams and histories."""

import inspect
from dataclasses import dataclass
from typing import Any, Final
lazy from collections.abc import Sequence

from pydantic_ai import UserPromptPart
from pydantic_ai.capabilities import AbstractCapability, Hooks, ProcessEventStream, ProcessHistory
lazy from pydantic_ai import ModelMessage, RunContext
lazy from pydantic_ai.agent import AbstractAgent

from converge.pydantic_ai._agent_parts import flatten, has_validators, outputs
lazy from converge.extensions.llm import Guard
lazy from converge.extensions.llm.adapters import Conversation

_OUTPUT_HOOKS: Final = tuple(
    f"{moment}_output_{work}" for moment in ("before", "after", "wrap") for work in ("validate", "process")
)
_REPLY_HOOKS: Final = (
    "after_model_request",
    "wrap_model_request",
    "get_wrapper_model",
    "after_node_run",
    "wrap_node_run",
    "after_run",
    "wrap_run",
    "wrap_run_event_stream",
)
_RESULT_HOOKS: Final = (
    "after_tool_execute",
    "wrap_tool_execute",
    "process_history",
    "before_model_request",
    "prepare_model_request",
    "wrap_model_request",
)
_HARNESS: Final = "pydantic_ai_harness."
_HARNESS_CHECKS: Final = tuple(f"{_HARNESS}{name}" for name in ("guardrails", "refine_output", "require_verification"))


def checks_output(agent: AbstractAgent[Any, Any]) -> bool:
    """Return whether `agent` has output validators or output functions."""
    return has_validators(agent) or any(map(inspect.isroutine, outputs(agent.output_type)))


def admit_if_unchanged(conversation: Conversation, messages: Sequence[ModelMessage]) -> None:
    """Let later turns see this turn's request, if `messages` for the model have it as it was written.

    If a hook has masked it, this does nothing.
    """
    prompts = [part.content for message in messages for part in message.parts if isinstance(part, UserPromptPart)]
    texts = [text for prompt in prompts for text in ([prompt] if isinstance(prompt, str) else prompt)]
    if any(isinstance(text, str) and conversation.request.content in text for text in texts):
        conversation.admit()


@dataclass
class FindChecks(AbstractCapability[Any]):
    """Tells `guard` and `conversation` of the checks of a run. Only a run knows the capabilities that functions add."""

    guard: Guard
    conversation: Conversation
    checks_output: bool

    async def before_run(self, ctx: RunContext[Any]) -> None:
        capabilities = [*flatten([ctx.root_capability])]
        if not self.checks_output and not any(map(_checks_replies, capabilities)):
            self.guard.release_text()
        if any(map(_masks_results, capabilities)):
            self.conversation.withhold_results()


def _checks_replies(capability: object) -> bool:
    """Return whether `capability` itself may block or change a reply or the output."""
    if isinstance(capability, ProcessEventStream):  # a generator changes the events, and a coroutine only reads them
        return not inspect.iscoroutinefunction(capability.handler)
    return _has_hook(capability, (*_OUTPUT_HOOKS, *_REPLY_HOOKS))


def _masks_results(capability: object) -> bool:
    """Return whether `capability` itself may change the result of a tool before a model gets it."""
    return isinstance(capability, ProcessHistory) or _has_hook(capability, _RESULT_HOOKS)


def _has_hook(capability: object, hooks: Sequence[str]) -> bool:
    """Return whether `capability` has one of `hooks`, other than those that are known to change no text."""
    for hook in hooks:
        if isinstance(capability, Hooks) and capability._get(hook):  # it has no public name
            return True
        module = next((kind.__module__ for kind in type(capability).__mro__ if hook in vars(kind)), None)
        if module is not None and _may_change_text(module, hook):
            return True
    return False


def _may_change_text(module: str, hook: str) -> bool:
    """Return whether the `hook` that a class of `module` defines may block or change a text."""
    if module.startswith(("pydantic_ai.", "converge.pydantic_ai.")):
        return False
    if module.startswith(_HARNESS) and hook in _REPLY_HOOKS:  # most use these for their own bookkeeping
        return module.startswith(_HARNESS_CHECKS)
    return True
