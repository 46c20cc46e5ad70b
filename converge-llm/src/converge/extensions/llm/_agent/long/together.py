"""Which calls of one reply run at the same time."""

from typing import Literal
lazy from collections.abc import Mapping

from converge.core.tools import FunctionTool
from converge.extensions.llm._agent.specialists import can_run_together
lazy from converge.extensions.llm._agent.long.choices import Repeat


def is_lookup(tool: object) -> bool:
    """Return whether `tool` is declared to change nothing."""
    return isinstance(tool, FunctionTool) and tool.read_only


def group_calls(tools: Mapping[int, object], repeats: Mapping[str, Repeat]) -> list[list[int]]:
    """Return the indexes of neighbours that are all lookups, or all added agents. `tools` has the tools by index."""
    groups: list[list[int]] = []
    for index, tool in tools.items():
        kind = _kind_of(tool)
        repeat = repeats.get(str(index))
        needs_earlier_result = repeat is not None and bool(repeat.after)
        is_like_neighbour = kind is not None and kind == _kind_of(tools.get(index - 1))
        if is_like_neighbour and not needs_earlier_result:
            groups[-1].append(index)
        else:
            groups.append([index])
    return [group for group in groups if len(group) > 1]


def _kind_of(tool: object) -> Literal["lookup", "agent"] | None:
    if can_run_together(tool):
        return "agent"
    return "lookup" if is_lookup(tool) else None
