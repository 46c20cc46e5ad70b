"""The executor named "process": every tool runs in a process that can be killed.

That includes async tools. A tool that cannot run in a process is refused.
"""

from typing import Any, ClassVar

from converge.core.errors import ToolNotImportable
from converge.runtime._tools.placement import is_inline
from converge.runtime._tools.reference import ToolReference, can_isolate
from converge.runtime.executor import StandardExecutor, _ProcessExecutorOptions
lazy from converge.core.tools import Tool, ToolRegistry


class ProcessExecutor(StandardExecutor):
    """A `StandardExecutor` that runs all tools in processes, including async ones, regardless of `isolation`.

    Raises `ToolNotImportable` on Windows, or if another process could not import a registered tool.
    For a tool registered later, that error is the outcome of the call. The arguments are those of `StandardExecutor`,
    except `tool_isolation`.
    """

    converge_options: ClassVar[type] = _ProcessExecutorOptions

    def __init__(self, agent_id: str, *args: Any, tool_registry: ToolRegistry | None = None, **options: Any) -> None:
        _check(tool_registry)
        super().__init__(agent_id, *args, tool_registry=tool_registry, tool_isolation="process", **options)


def _check(registry: ToolRegistry | None) -> None:
    """Raise `ToolNotImportable` unless this system can run each tool of `registry` in a process."""
    if not can_isolate():
        raise ToolNotImportable(
            'the executor "process" runs tools in processes that can be killed, which requires Unix; '
            'here, executor = "standard" runs plain ones in threads'
        )
    tools = [] if registry is None else [registry.get(name) for name in registry.list_names()]
    findings = [_import_problem(tool) for tool in tools if tool is not None]
    problems = [problem for problem in findings if problem is not None]
    if problems:
        raise ToolNotImportable("; ".join(problems))


def _import_problem(tool: Tool) -> str | None:
    """Return why another process could not import `tool`, or None if it can, or if the tool needs no process."""
    if is_inline(tool):
        return None
    try:
        ToolReference.of(tool)
    except ToolNotImportable as error:
        return str(error)
    return None
