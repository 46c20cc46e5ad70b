"""Executing an agent's decision as a step."""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, Any
from uuid import UUID

from attrs import evolve

from converge.core._budgets import inherit_budgets
from converge.core._lineage import digest
from converge.core._typed_values import as_plain
from converge.core.decisions import Decision, InvokeTool, SubmitTask
from converge.core.errors import ToolFailed
from converge.core.tools import current_call
from converge.runtime._agent.agent_tools import standing_in

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from converge._features.durable.identity import Call
    from converge._features.durable.replay import Replay
    from converge.core.plain import Plain

_STORE_PAUSE_SEC = 1.0
_RANDOM_ID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f-]{21}")


class _StandIn:
    """The tool of one call. It keeps what `body` raises, of which an outcome has only the text."""

    _is_stand_in = True

    def __init__(self, decision: InvokeTool, body: Callable[[], Awaitable[Plain]]) -> None:
        self.name, self._params, self._body = decision.tool_name, decision.params, body
        self.error: Exception | None = None

    async def run(self, params: dict[str, Any]) -> Plain:
        if params != self._params:
            raise ToolFailed("the executor has changed its arguments, which a tool of another framework cannot follow")
        try:
            return await self._body()
        except Exception as error:
            self.error = error
            raise


async def execute(replay: Replay, call: Call, decision: Decision, body: Callable[[], Awaitable[Plain]] | None) -> Plain:
    """Execute `decision`, which needs no further approval, and return its outcome as plain data.

    If `body` stands in for its tool, a failure is raised instead.
    """
    attempt = replay.attempt
    assert attempt.context._decisions is not None  # a runtime has started this job
    if attempt.stream is not None:  # a tool writes to the stream too
        await attempt.stream.flush()
    decision = _bound(replay, call, decision)
    tool = _StandIn(decision, body) if body is not None and isinstance(decision, InvokeTool) else None
    while True:
        with standing_in(tool):
            outcome = await attempt.context._decisions.execute_for_job(decision)
        if not outcome.is_temporary:
            break
        await asyncio.sleep(_STORE_PAUSE_SEC)
    if tool is not None and outcome.status == "failed":
        raise tool.error or ToolFailed(outcome.error or "the executor gives no reason")
    try:
        value = as_plain(outcome.value, "its result")
    except TypeError as error:
        if isinstance(decision, InvokeTool):
            return {"status": "failed", "value": None, "error": f"the tool has run, but {error}"}
        value = None  # such as a pool
    text = outcome.error and outcome.error.encode(errors="backslashreplace").decode()
    return {"status": outcome.status, "value": value, "error": text}


def _bound(replay: Replay, call: Call, decision: Decision) -> Decision:
    """Tie a decision to the task: its agent may hold many."""
    task_id = replay.attempt.task.id
    if isinstance(decision, InvokeTool) and decision.task_id is None:
        return evolve(decision, task_id=task_id)
    if isinstance(decision, SubmitTask):
        task = decision.task
        task.constraints = {"parent": [task_id, None], **task.constraints}
        inherit_budgets(task, current_call().budgets)
        if _RANDOM_ID.fullmatch(task.id):  # so that a step in flight does not submit a second one
            task.id = str(UUID(digest(replay.writer.log.salt, call.slot)))
            task.constraints["once_key"] = replay.once_key(call)
    return decision
