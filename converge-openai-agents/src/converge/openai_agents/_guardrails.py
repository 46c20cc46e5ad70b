"""What a history has to know of the SDK's guardrails, so that it keeps no text that they block."""

from __future__ import annotations

from copy import copy
from typing import TYPE_CHECKING, Any, Final

import agents

if TYPE_CHECKING:
    from collections.abc import Callable

TRIPWIRES: Final = (
    agents.InputGuardrailTripwireTriggered,
    agents.OutputGuardrailTripwireTriggered,
    agents.ToolInputGuardrailTripwireTriggered,
    agents.ToolOutputGuardrailTripwireTriggered,
)


def watch_input(agent: agents.Agent[Any], config: agents.RunConfig, on_passed: Callable[[], None]) -> None:
    """Change the copies `agent` and `config`, so that `on_passed` is called once all input guardrails have passed.

    They run beside the model, and a turn may be stopped before they end. The SDK has no hook for that end.
    """
    of_run = config.input_guardrails or []
    pending = {id(guardrail) for guardrail in (*agent.input_guardrails, *of_run)}

    def watched(guardrail: agents.InputGuardrail[Any]) -> agents.InputGuardrail[Any]:
        async def run(*args: Any, **kwargs: Any) -> agents.InputGuardrailResult:
            vars(twin).pop("run", None)  # an inner run inherits `config`, and checks another input
            result = await guardrail.run(*args, **kwargs)
            if not result.output.tripwire_triggered:
                pending.discard(id(guardrail))
                if not pending:
                    on_passed()
            return result

        twin = copy(guardrail)
        vars(twin)["run"] = run
        return twin

    if not pending:
        on_passed()
        return
    agent.input_guardrails = [*map(watched, agent.input_guardrails)]
    config.input_guardrails = [*map(watched, of_run)]
