"""What `may` leaves of a request to a model of Pydantic AI."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from pydantic_ai.models.fallback import FallbackModel

from converge.core.tools import current_call
from converge.pydantic_ai._model import layers

if TYPE_CHECKING:
    from collections.abc import Iterator

    from pydantic_ai import ModelSettings, ToolDefinition
    from pydantic_ai.durable_exec import ModelRequestParams
    from pydantic_ai.models import Model, ModelRequestParameters

    from converge.extensions.llm import Guard

_MACHINERY: Final = ("tool-search", "capability-load")  # the kinds of the tools that only reveal other tools
_HOSTED_SEARCH: Final = "tool_search"


def is_machinery(tool: ToolDefinition) -> bool:
    """Return whether `tool` is Pydantic AI's own, which a grant need not list."""
    return tool.tool_kind in _MACHINERY


def within_grants(guard: Guard, model: Model, request: ModelRequestParams) -> ModelRequestParams:
    """Return the request of a recorded run without the tools that are not listed. Raises `GiveUp` for unchecked ones.

    The run keeps those tools, so that a model that calls one all the same is told why it is refused.
    """
    grants = current_call()._chain
    if not grants.has_may:
        return request
    given = request.model_request_parameters
    functions = [tool for tool in given.function_tools if is_machinery(tool) or grants.lists(tool.name)]
    hosted = [tool for tool in given.native_tools if tool.kind == _HOSTED_SEARCH or grants.lists(tool.unique_id)]
    offered = replace(given, function_tools=functions, native_tools=hosted)
    guard._refuse_unchecked(hosted=hosted_in(offered), settings=[request.model_settings, *settings_of(model)])
    settings = _with_choice_among(request.model_settings, {tool.name for tool in functions})
    return replace(request, model_request_parameters=offered, model_settings=settings)


def refuse_tools(guard: Guard, model: Model, settings: ModelSettings | None, offered: ModelRequestParameters) -> None:
    """Under `may`, raise `GiveUp` if a run without steps offers tools, since nothing checks their calls."""
    functions = [tool.name for tool in offered.function_tools]
    guard._refuse_unchecked(functions=functions, hosted=hosted_in(offered), settings=[settings, *settings_of(model)])


def settings_of(model: Model) -> Iterator[ModelSettings | None]:
    """Yield the settings that `model` itself may add to a request."""
    for layer in layers(model):
        yield layer.settings
        for fallback in layer.models if isinstance(layer, FallbackModel) else ():
            yield from settings_of(fallback)


def hosted_in(offered: ModelRequestParameters) -> list[str]:
    """Return the names of the tools that the vendor runs, except its search among the other tools."""
    return [tool.unique_id for tool in offered.native_tools if tool.kind != _HOSTED_SEARCH]


def _with_choice_among(settings: Any, names: set[str]) -> Any:  # noqa: ANN401  # ModelSettings or None
    """Return `settings` with a `tool_choice` that demands no tool which was left out."""
    choice = (settings or {}).get("tool_choice")
    if isinstance(choice, list):
        return settings | {"tool_choice": [name for name in choice if name in names] or "none"}
    if choice == "required" and not names:
        return settings | {"tool_choice": "auto"}
    return settings
