"""A graph in a tool passes on only the arguments of its model's calls. No such call is paid twice across the deploy."""

import pytest

from tests.releases.clerks import keyed_effects_in, submit_and_die
from tests.releases.deployment import PATIENCE_SEC
from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_the_previous_release,
    output_of,
    result_of,
    wait_until_why_says,
)

pytestmark = [*SIDE_BY_SIDE, beside_the_previous_release, pytest.mark.parametrize("kind", ["sqlite"])]

AGENTS = '''
import json
import os
from pathlib import Path

from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_core.tools import tool as langchain_tool

from converge.app import current_call

FOLDER = Path(os.environ["SHARED_FOLDER"])


@langchain_tool
def refund_order(order: int) -> str:
    """Pay an order back."""
    with (FOLDER / "clerk.log").open("a") as file:
        file.write(json.dumps([order, current_call().once_key, SIDE]) + "\\n")
    if (FOLDER / f"in refund {order}").exists():
        (FOLDER / f"in refund {order}").unlink()
        os.kill(os.getpid(), 9)
    return "paid"


@tool
async def consult() -> str:
    """Ask the cashier."""
    calls = [{"name": "refund_order", "args": {"order": order}, "id": str(order)} for order in (1, 2, 3)]
    reply = await GenericFakeChatModel(messages=iter([AIMessage("", tool_calls=calls)])).ainvoke("Refund all.")
    return " ".join([await refund_order.ainvoke(call["args"]) for call in reply.tool_calls])


def lead_model(messages):
    return "Done." if messages[-1].role == "tool" else Reply("", (ToolCall("1", "consult", {}),), finish="tool_calls")


lead = app.add("lead", LLMAgent, ScriptedProvider(lead_model), tools=[consult])


@app.task
async def complaint() -> str:
    answer = await lead.ask("Go ahead.")
    if SIDE == "old":
        os.kill(os.getpid(), 9)
    return answer
'''


@pytest.fixture
def agents(old, new):
    for side in (old, new):
        side.add_to_program(AGENTS)


def test_a_task_that_the_previous_release_has_begun_keeps_the_key_of_the_tool(old, new, agents, tmp_path):
    task_id = submit_and_die(old, "lead", tmp_path, "in refund 2")
    new.start_worker()
    assert result_of(new, "lead", task_id) == "Done."
    effects = keyed_effects_in(tmp_path)
    assert [(order, side) for order, _, side in effects] == [(1, "old"), (2, "old"), (1, "new"), (2, "new"), (3, "new")]
    assert len({key for _, key, _ in effects}) == 1
    assert "may be doubled or lost" in " ".join(output_of(new.converge("task", task_id)).split())


def test_so_does_a_rerun_of_such_a_task(old, new, agents, tmp_path):
    old.start_worker()
    output_of(old.converge("submit", "complaint", "--id", "c"))
    old.worker.wait(PATIENCE_SEC)
    new.start_worker()
    assert result_of(new, "complaint", "c") == "Done."
    effects = keyed_effects_in(tmp_path)
    assert [side for _, _, side in effects] == ["old"] * 3 + ["new"] * 3
    assert len({key for _, key, _ in effects}) == 1


def test_the_previous_release_leaves_a_task_with_own_keys_alone(old, new, agents, tmp_path):
    task_id = submit_and_die(new, "lead", tmp_path, "in refund 2")
    old.start_worker()
    wait_until_why_says(old, task_id, "of release 0.9 or later")
    assert "retry --fresh" not in old.converge("why", task_id).stdout
    assert "a rollback to 0.8 has to wait for 1 open task" in " ".join(new.converge("doctor").stdout.split())

    # With `--changed`, 0.8 writes to the journal.
    output_of(old.converge("cancel", task_id))
    output_of(old.converge("retry", task_id, "--changed"))
    wait_until_why_says(old, f"{task_id}~2", "of release 0.9 or later")
    new.start_worker()
    assert result_of(old, "lead", f"{task_id}~2") == "Done."
    effects = keyed_effects_in(tmp_path)
    assert [(order, side) for order, _, side in effects] == [(order, "new") for order in (1, 2, 1, 2, 3)]
    assert len({(order, key) for order, key, _ in effects}) == len({key for _, key, _ in effects}) == 3
    output_of(old.converge("store", "check"))
