"""A handoff keeps the constraints that `Constraints` says it keeps."""

import asyncio

import pytest

from converge.app import App
from converge.core.task import Task
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from tests.core.core.test_constraints import EXAMPLES, without

pytestmark = pytest.mark.quick

NOT_FOR_A_FIRST_TURN = ("delay_sec", "parent", "resumes", "cleans_up", "runs_again", "doubt", "replaces_history")


async def test_a_handoff_keeps_what_a_chat_needs_and_what_any_subtask_inherits():
    app = App()
    transfer = Reply("", (ToolCall("1", "transfer_to_billing", {}),))
    app.add("desk", LLMAgent, ScriptedProvider([transfer]), handoffs=["billing"])
    app.add("billing", LLMAgent, ScriptedProvider(["Paid."]))
    given = without(EXAMPLES, *NOT_FOR_A_FIRST_TURN)

    async with app:
        app.tasks.submit(Task("turn", "Is it paid?", constraints=given, required_capabilities=["desk"]))
        ended = await asyncio.to_thread(app.tasks.wait, "turn", 30)
        assert ended.result == "Paid."
        [handoff] = [task for task in app.tasks.list_tasks() if task.parent_id == "turn"]

    kept = {name for name, value in handoff.constraints.items() if value == given.get(name)}
    assert kept == {"in_chat", "shown", "page_tools", "grants", "noted_users"}
    assert handoff.constraints["inherited_budgets"] == given["inherited_budgets"] | {"turn": given["budget"]}
    assert handoff.constraints.keys() - kept == {"inherited_budgets", "claim_ttl_sec", "session", "parent", "once_key"}
