"""The tool calls of a run, as its stream and its session get them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pydantic_ai import RunContext

    from converge.app import Journal
    from converge.core.decisions import InvokeTool


class ShownCalls:
    """Shows nothing without a `journal`. A tool that raises `ApprovalRequired` has two steps, but is one call."""

    def __init__(self, journal: Journal | None) -> None:
        self._turn = None if journal is None else journal._turn
        # The keys of the calls that want approval, by the model's id for the call and the name of the tool.
        self._paused: dict[tuple[str | None, str], str] = {}

    def begin(self, ctx: RunContext[Any], call: InvokeTool, step_key: str) -> str:
        """Show the call of a step, and return the key for `end`."""
        key = self._paused.pop((ctx.tool_call_id, call.tool_name), step_key)
        if self._turn is not None:
            self._turn.begin_call(key, call.tool_name, call.params)
        return key

    def end(self, ctx: RunContext[Any], name: str, key: str, status: str, stored: object = None) -> None:
        """Show the outcome of a step. `stored` is its result, as Pydantic AI has encoded it."""
        if self._turn is None:
            return
        if isinstance(stored, dict) and stored.get("kind") == "approval_required":
            self._paused[ctx.tool_call_id, name] = key
            self._turn.pause_call(name)
        else:
            self._turn.end_call(self._turn.call_id(key, name), name, status, _result_in(stored))

    def refuse_paused(self) -> None:
        """Before the next model call, end the calls that a handler of the agent's own has denied."""
        while self._turn is not None and self._paused:
            (_, name), key = self._paused.popitem()
            self._turn.end_call(self._turn.call_id(key, name), name, "refused")


def _result_in(stored: object) -> object:
    """Return what the tool has returned, or has told the model instead."""
    match stored:
        case {"kind": "tool_return", "result": {"kind": "tool-return", "return_value": result}}:
            return result  # the metadata of a `ToolReturn` is not for the model
        case {"kind": "tool_return_with_raw_content", "result": {"return_value": result}}:
            return result
        case {"result": result} | {"message": result} | {"errors": result}:
            return result
        case {"kind": "call_deferred"}:
            return "(deferred: its result is not known yet)"
    return ...  # the tool runs outside of its step
