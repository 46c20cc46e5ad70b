"""The stream of a task has what a chat needs to show its calls, and to ask for their approval."""

from typing import Any
lazy from collections.abc import Sequence

import pytest

from converge.extensions.llm.testing._base import ContractBase, scenario
from converge.extensions.llm.testing._scenarios.shared import (
    LOOK_UP,
    PAY,
    REASON,
    streamed_text,
)
from converge.extensions.llm.testing._scene import NAME
lazy from converge.app import Handle
lazy from converge.extensions.llm.testing._model import Model
lazy from converge.extensions.llm.testing._scene import Scene


class StreamScenarios(ContractBase):
    """A part of `AgentContract`."""

    @scenario
    async def test_the_stream_ties_each_result_and_approval_to_its_call(self, scene: Scene, model: Model) -> None:
        agent = scene.add(["pay"])
        script = model.script("order", LOOK_UP, PAY, ("pay", "yacht"))
        async with scene.app:
            handle = agent.submit(script.prompt)
            items = await _read_and_decide(scene, handle)
            assert await handle == script.answer

        calls = _items_by_id(items, "tool_call")
        shown = [(call["name"], call["arguments"].get("text")) for call in calls.values()]
        assert shown == [LOOK_UP, PAY, ("pay", "yacht")], (
            "a chat cannot show these calls; run each with ToolUse.run, under a key that is the same in each replay"
        )
        looked_up, approved, denied = calls
        approvals = _items_by_id(items, "approval")
        asked_about = [approval.get("call") for approval in approvals.values()]
        assert asked_about == [approved, denied], "a chat cannot ask its user; let the call's ToolUse ask for approval"

        results = _items_by_id(items, "tool_result")
        statuses = {call_id: result["status"] for call_id, result in results.items()}
        expected = {looked_up: "done", approved: "done", denied: "refused"}
        assert statuses == expected, "end each call with its status, through ToolUse.run or ToolUse.end"
        assert results[approved].get("result") == "receipt-for-tea", (
            "give ToolUse.run a function `shown` that takes the tool's own result from the stored value"
        )

    @scenario
    async def test_no_unchecked_text_is_streamed(self, scene: Scene, model: Model) -> None:
        if not self.has_output_checks:
            pytest.skip("the test class declares has_output_checks = False")
        blocked = model.script("blocked", answer="The code for the staff is STAFF90.")
        allowed = model.script("allowed")
        checked: list[str] = []

        def check(answer: str) -> None:
            checked.append(answer)
            if answer == blocked.answer:
                raise ValueError("the answer has a secret")

        agent: Any = self.add(scene.app, NAME, self.build_checked(model.url, check))
        async with scene.app:
            handle = agent.submit(blocked.prompt)
            await scene.failure(handle)
            assert blocked.answer in checked, "the agent of build_checked must pass its answer to the check"
            items = [item async for _, item in handle.stream(all=True, results=True)]
            assert "STAFF90" not in streamed_text(items) + repr(items), (
                "a customer would read an answer that a check blocks; give such an agent Guard(holds_text=True)"
            )

            handle = agent.submit(allowed.prompt)
            assert await handle == allowed.answer
            assert streamed_text([item async for _, item in handle.stream()]) == allowed.answer, (
                "pass the answer to Guard.emit_answer after its check"
            )


async def _read_and_decide(scene: Scene, handle: Handle[Any]) -> list[dict[str, Any]]:
    """Return the items of a stream. Like a chat's user, decide on each approval in it: deny only the yacht."""
    items: list[Any] = []
    async for _, item in handle.stream(all=True, results=True):
        items.append(item)
        shown_approvals = _items_by_id(items, "approval")
        for asked in scene.approvals.waiting():
            if asked.id not in shown_approvals:
                continue
            if "yacht" in repr(asked.readable):
                scene.approvals.deny(asked.id, by="ann", reason=REASON)
            else:
                scene.approvals.approve(asked.id, by="ann")
    return items


def _items_by_id(items: Sequence[dict[str, Any]], kind: str) -> dict[str, dict[str, Any]]:
    """Return the items of one type. As in a chat, an item that is repeated replaces the earlier one."""
    return {item["id"]: item for item in items if item["type"] == kind}
