"""Which tools of an agent go to the cluster, and whether the option `resources` fits them."""

from __future__ import annotations

import difflib
import inspect
import os
from typing import TYPE_CHECKING

from converge.core.errors import ToolNotImportable
from converge.core.tools import ToolRegistry
from converge.plugins import default_manager

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from converge.core.tools import Tool

_TYPO_SIMILARITY = 0.75  # "embd" and "Embeds" for "embed", but not "get_user" for "get_order"


def resource_problems(
    resources: Mapping[str, Mapping[str, float]], tools: Mapping[str, Tool], isolation: str
) -> Iterator[tuple[str, str]]:
    """Yield each name in `resources` that cannot apply to `tools`, with the reason.

    All agents of an app may share the option, so a name that this agent lacks is a problem only if it is like a typo.
    """
    unnamed = {name.lower(): name for name in tools if name not in resources}
    for name, needed in resources.items():
        if name in tools:
            if needed and (reason := why_local(tools[name], isolation)) is not None:
                yield name, f"the tool stays in the worker, so it cannot have resources: {reason}"
        elif similar := difflib.get_close_matches(name.lower(), unnamed, n=1, cutoff=_TYPO_SIMILARITY):
            meant = unnamed[similar[0]]
            yield (
                name,
                f"unknown tool. Did you mean {meant!r}? If another agent has it, add {meant} = {{}} to resources",
            )


def why_local(tool: Tool, isolation: str) -> str | None:
    """Return why `tool` stays in the worker under this `tool_isolation`, or None if it goes to the cluster."""
    return _declared_reason(tool, isolation) or _import_problem(tool)


def unexpected_reason(tool: Tool, isolation: str) -> str | None:
    """Like `why_local`, but None also if the tool's author has chosen that it stays in the worker."""
    return None if _declared_reason(tool, isolation) else _import_problem(tool)


def _declared_reason(tool: Tool, isolation: str) -> str | None:
    if getattr(tool, "converge_inline", False) is True:
        return "no executor moves this kind of tool; remove it from resources"
    wanted = getattr(tool, "isolation", "auto") if isolation == "auto" else isolation
    if wanted in ("inline", "thread"):
        return f'it has isolation="{wanted}"; remove that setting'
    if wanted == "auto" and inspect.iscoroutinefunction(tool.run):
        return 'it is async; give it isolation="process"'
    return None


def _import_problem(tool: Tool) -> str | None:
    if os.name == "nt":  # there, the executor "process" refuses every tool
        return None
    registry = ToolRegistry()
    registry.register(tool)
    try:
        # This executor refuses exactly the tools that no other process can import. Building it starts nothing.
        default_manager().build("executor", "process", agent_id="", tool_registry=registry)
    except ToolNotImportable as error:
        return str(error)
    return None
