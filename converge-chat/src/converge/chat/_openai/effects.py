"""Tells whether a cancelled task may have run a tool.

The task's stream cannot tell: a worker notices a cancel only after a while, and the items of a tool that begins
meanwhile are not stored. But `LLMAgent` stores each call in its journal before the call begins. So once the journal is
*sealed* against further writes, it has every call that will ever begin. Any other agent may act without a record.

So for such an agent, a task counts as having acted once a worker has claimed it.
"""

from typing import Any, Final
lazy from collections.abc import Mapping, Sequence

lazy from converge.coordination.task_manager import TaskManager

_OWN_STEPS: Final = frozenset({"check_answer", "check_question", "giving up", "instructions", "model", "summarize"})
"""The steps of `LLMAgent` that are no calls of tools. A step that is missing here only makes a retry fail."""
_READ_RESULT_STEP: Final = "converge:read_result"
"""The step of the built-in tool that only reads a result of the same task."""


def rule_out_tools(tasks: TaskManager, task_id: str) -> bool:
    """Return True if a cancelled task has begun no tool, and make sure that it never will. It blocks."""
    return tasks._seals.seal(task_id, unless=_has_begun_tool)


def _has_begun_tool(entries: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a journal has a call that may have acted. A handoff counts, since its specialist may have."""
    tool_names: set[str] = set()  # a tool may be named like a step of the agent
    for entry in entries:
        match entry:
            case {"kind": "approval", "result": _}:
                return True
            case {"kind": "approval"} | {"kind": "step", "asks": True}:  # it waits for a person, or was denied
                pass
            case {"kind": "step", "name": str(name), "purpose": "bookkeeping"} if name == _READ_RESULT_STEP:
                pass
            case {"kind": "step", "name": str(name)} if name in _OWN_STEPS - tool_names:
                tool_names |= _offered_tools(entry)
            case _:
                return True
    return False


def _offered_tools(step: Mapping[str, Any]) -> set[str]:
    match step:
        case {"name": "model", "result": {"tools": dict(tools)}}:
            return {*tools.values()}
    return set()
