"""Whether the option `resources` fits the tools of an agent."""

from __future__ import annotations

import difflib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from converge.core.tools import Tool

_TYPO_SIMILARITY = 0.75  # "embd" and "Embeds" for "embed", but not "get_user" for "get_order"


def resource_problems(
    resources: Mapping[str, Mapping[str, float]],
    tools: Mapping[str, Tool],
    why_in_worker: Callable[[Tool], str | None],
) -> Iterator[tuple[str, str]]:
    """Yield each name in `resources` that cannot apply to `tools`, with the reason.

    All agents of an app may share the option, so a name that this agent lacks is a problem only if it is like a typo.
    """
    unnamed = {name.lower(): name for name in tools if name not in resources}
    for name, needed in resources.items():
        if name in tools:
            if needed and (reason := why_in_worker(tools[name])) is not None:
                yield name, f"the tool stays in the worker, so it cannot have resources: {reason}"
        elif similar := difflib.get_close_matches(name.lower(), unnamed, n=1, cutoff=_TYPO_SIMILARITY):
            meant = unnamed[similar[0]]
            yield (
                name,
                f"unknown tool. Did you mean {meant!r}? If another agent has it, add {meant} = {{}} to resources",
            )
