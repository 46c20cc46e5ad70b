"""Whether a part of an agent may block or change a reply, so that its text has to stay out of the stream."""

from __future__ import annotations

import inspect
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from pydantic_ai.capabilities import AbstractCapability, Hooks, ProcessEventStream

from converge.pydantic_ai._agent_parts import flatten, has_validators, outputs

if TYPE_CHECKING:
    from pydantic_ai import RunContext
    from pydantic_ai.agent import AbstractAgent

    from converge.extensions.llm import Guard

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
_HARNESS: Final = "pydantic_ai_harness."
_HARNESS_CHECKS: Final = tuple(f"{_HARNESS}{name}" for name in ("guardrails", "refine_output", "require_verification"))


def checks_output(agent: AbstractAgent[Any, Any]) -> bool:
    """Return whether `agent` has output validators or output functions."""
    return has_validators(agent) or any(map(inspect.isroutine, outputs(agent.output_type)))


@dataclass
class ReleaseText(AbstractCapability[Any]):
    """Lets `guard` stream word by word, unless a capability checks replies. A function may add one for a single run."""

    guard: Guard

    async def before_run(self, ctx: RunContext[Any]) -> None:
        if ctx.root_capability is not None and not any(map(_checks_replies, flatten([ctx.root_capability]))):
            self.guard.release_text()


def _checks_replies(capability: object) -> bool:
    """Return whether `capability` itself has a hook that gets a reply or the output, and is not known to leave it."""
    if isinstance(capability, ProcessEventStream):  # a generator changes the events, and a coroutine only reads them
        return not inspect.iscoroutinefunction(capability.handler)
    for hook in (*_OUTPUT_HOOKS, *_REPLY_HOOKS):
        if isinstance(capability, Hooks) and capability._get(hook):  # it has no public name
            return True
        module = next((kind.__module__ for kind in type(capability).__mro__ if hook in vars(kind)), None)
        if module is not None and _may_change_reply(module, hook):
            return True
    return False


def _may_change_reply(module: str, hook: str) -> bool:
    """Return whether the `hook` that a class of `module` defines may block or change a reply."""
    if module.startswith(("pydantic_ai.", "converge.pydantic_ai.")):
        return False
    if module.startswith(_HARNESS):  # most of its capabilities use `_REPLY_HOOKS` for their own bookkeeping
        return hook in _OUTPUT_HOOKS or module.startswith(_HARNESS_CHECKS)
    return True
