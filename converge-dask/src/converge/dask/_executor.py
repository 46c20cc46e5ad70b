"""The executor named "dask"."""

import difflib
import logging
import math
from typing import Any, ClassVar, Literal
lazy from collections.abc import (
    Callable,  # the API reference resolves the hints of `run_elsewhere`
    Iterator,
    Mapping,
)

from converge.core.tools import ToolCall  # noqa: TC001  # as above
from converge.dask._cluster import Cluster
from converge.dask._envelope import unwrap_reply, wrap_job
from converge.dask._options import DaskExecutorOptions
from converge.plugins import PluginOptionsError
from converge.runtime.executor import DEFAULT_TOOL_TIMEOUT_SEC, StandardExecutor
lazy from converge.core.tools import Tool, ToolRegistry
lazy from converge.runtime.node import Node

_MAX_WAIT_SEC = 10.0  # enough for a scheduler or a Dask worker to restart
_log = logging.getLogger("converge.dask")
_TYPO_SIMILARITY = 0.75  # "embd" and "Embeds" for "embed", but not "get_user" for "get_order"


class DaskExecutor(StandardExecutor):
    """A `StandardExecutor` that runs on a Dask cluster each tool that would have run in a child process.

    `address` is that of the scheduler. `resources` maps the name of a tool to the Dask resources that a call takes,
    such as `{"embed": {"GPU": 1}}`. The other arguments are those of `StandardExecutor`, except `tool_limits`. Raises
    `ValueError` or `TypeError` for a setting that it cannot apply.

    It connects at the first such call, with Dask's own settings for TLS. A call waits for the scheduler and a suitable
    Dask worker for 10 s, or half its timeout if that is less, and then fails with `ToolNotStarted`. A timeout or a
    cancellation withdraws a job that has not started, but cannot stop one that runs.
    """

    converge_options: ClassVar[type] = DaskExecutorOptions

    def __init__(
        self,
        agent_id: str,
        *args: Any,
        address: str,
        resources: Mapping[str, Mapping[str, float]] | None = None,
        tool_registry: ToolRegistry | None = None,
        tool_timeout_sec: float | None = DEFAULT_TOOL_TIMEOUT_SEC,
        tool_isolation: Literal["auto", "process"] = "auto",
        **options: Any,
    ) -> None:
        self._dask_options = DaskExecutorOptions(
            address=address,
            resources={} if resources is None else resources,
            tool_timeout_sec=tool_timeout_sec,
            tool_isolation=tool_isolation,
            tool_limits=options.get("tool_limits"),
        )
        super().__init__(
            agent_id,
            *args,
            tool_registry=tool_registry,
            tool_timeout_sec=None if tool_timeout_sec == math.inf else tool_timeout_sec,
            tool_isolation=tool_isolation,
            **options,
        )
        self._tool_registry = tool_registry
        self._sharing_node: Node | None = options.get("node")
        self._own_cluster = Cluster(address)  # used only without a node
        self._has_made_call = False
        self._check_resources()

    async def run_elsewhere(self, job: Callable[[], object], call: ToolCall) -> object:
        """Run `job` on a Dask worker, and return its result."""
        if not self._has_made_call:
            self._has_made_call = True
            self._warn_of_unused_resources()  # only now: an agent may get further tools while it starts
        reply = await self._find_cluster().run(
            wrap_job(job),
            tool=call.tool,
            resources=self._dask_options.resources.get(call.tool, {}),
            wait_sec=min(_MAX_WAIT_SEC, (call.timeout_sec or math.inf) / 2),
        )
        return unwrap_reply(reply, call.tool)

    async def close(self) -> None:
        """Close the Dask client, unless it is that of a node. The executor remains usable."""
        try:
            await self._own_cluster.close()
        finally:
            await super().close()

    def _find_cluster(self) -> Cluster:
        """Return the connection that the agents of the node share. The node closes it."""
        if self._sharing_node is None:
            return self._own_cluster
        address = self._dask_options.address
        return self._sharing_node.shared((Cluster, address), lambda: Cluster(address))

    def _check_resources(self) -> None:
        found = resource_problems(self._dask_options.resources, self._tools_by_name(), self.why_in_worker)
        if problems := [(f"resources.{name}", problem) for name, problem in found]:
            raise PluginOptionsError("executor", "dask", problems=problems)

    def _warn_of_unused_resources(self) -> None:
        tools = self._tools_by_name()
        for name, needed in self._dask_options.resources.items():
            if name in tools:
                reason = self.why_in_worker(tools[name])
            else:
                reason = f"its tools are {', '.join(tools)}; correct the name, unless another agent has that tool"
            if needed and reason is not None:
                _log.warning("the resources of %r do not apply to agent %s: %s", name, self.agent_id, reason)

    def _tools_by_name(self) -> dict[str, Tool]:
        registry = self._tool_registry
        if registry is None:
            return {}
        found = {name: registry.get(name) for name in registry.list_names()}
        return {name: tool for name, tool in found.items() if tool is not None}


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
