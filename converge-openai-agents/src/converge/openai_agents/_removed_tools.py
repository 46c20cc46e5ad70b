"""The stored calls of tools that a deploy has removed. The SDK would fail the run before their steps are reached."""

import inspect
from typing import Any
lazy from collections.abc import Callable, Collection

lazy import agents
lazy from agents.run_config import ToolErrorFormatterArgs

from converge.adapters import ToolTraits
from converge.openai_agents._model import parse_arguments
lazy from converge.adapters import AgentSteps

_GONE = "This tool has been changed or removed since you called it, and the call has no result."


class RemovedTools:
    """Answers such calls through the `RunConfig` of one run, which is a copy that nobody else has.

    `output_in` takes the stored result of a tool and the run's context, and returns what the model gets.
    """

    def __init__(self, steps: AgentSteps, config: agents.RunConfig, output_in: Callable[[Any, object], object]) -> None:
        self._steps = steps
        self._config = config
        self._output_in = output_in
        self._own_behavior = config.tool_not_found_behavior
        self._own_formatter = config.tool_error_formatter
        self._calls: dict[str, tuple[str, str]] = {}  # the key and the arguments of each, by its id

    def note_reply(self, output: list[dict[str, Any]], known: Collection[str], key_of: Callable[[str], str]) -> None:
        """Until the next reply, answer those calls in `output` that have begun, and whose tools are not `known`."""
        self._calls = {}
        for item in output:
            if item.get("type") == "function_call" and item["name"] not in known:
                key = key_of(item["call_id"])
                if self._steps.has_begun(item["name"], key):
                    self._calls[item["call_id"]] = key, item["arguments"]
        self._config.tool_not_found_behavior = "return_error_to_model" if self._calls else self._own_behavior
        self._config.tool_error_formatter = self._answer if self._calls else self._own_formatter

    async def _answer(self, error: ToolErrorFormatterArgs[Any]) -> str | None:
        """Replay the call of a removed tool, and return its result as text. Pass any other error to the program."""
        if error.kind != "tool_not_found" or error.call_id not in self._calls:
            text = None if self._own_formatter is None else self._own_formatter(error)
            return await text if inspect.isawaitable(text) else text

        async def give_up(_is_approved: bool) -> dict[str, Any]:
            return {"sent": _GONE}

        key, arguments = self._calls[error.call_id]
        use = self._steps.use(ToolTraits(error.tool_name), parse_arguments(arguments) or {}, key=key)
        outcome = await use.run(give_up)
        if outcome.status != "done":
            return outcome.error
        return str(self._output_in(outcome.value, error.run_context.context))
