"""A worker of either release takes over a task whose tool makes calls, and repeats none of them under a new key."""

import time

import pytest

from tests.releases.clerks import keyed_effects_in, submit_and_die
from tests.releases.deployment import PATIENCE_SEC
from tests.releases.side_by_side import SIDE_BY_SIDE, beside_0_6, beside_the_previous_release, output_of, result_of

pytestmark = SIDE_BY_SIDE

# `lead` has an inner agent refund three orders. `scripter` refunds them from a tool that is no step, as CodeMode does.
AGENTS = """
import json
import os
from pathlib import Path

from pydantic_ai import Agent, ModelResponse, RunContext, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from converge.app import current_call

FOLDER = Path(os.environ["SHARED_FOLDER"])
ORDERS = (1, 2, 3)


def die_once(place):
    if (FOLDER / place).exists():
        (FOLDER / place).unlink()
        os.kill(os.getpid(), 9)


def calling_in_turn(*calls):
    def reply(messages, _info):
        done = len(messages) // 2
        return ModelResponse([ToolCallPart(*calls[done], f"call-{done}") if done < len(calls) else TextPart("Done.")])

    return FunctionModel(reply)


async def refund_order(order: int) -> str:
    with (FOLDER / "clerk.log").open("a") as file:
        file.write(json.dumps([order, current_call().once_key, SIDE]) + "\\n")
    die_once(f"in refund {order}")
    return "paid"


inner = Agent(calling_in_turn(*(("refund_order", {"order": order}) for order in ORDERS)), tools=[refund_order])
leading = Agent(calling_in_turn(("consult", {})))
scripting = Agent(calling_in_turn(("script", {})), tools=[refund_order])


@leading.tool_plain
async def consult() -> str:
    die_once("before the refunds")
    return (await inner.run("Refund all.")).output


@scripting.tool(durable=False)
async def script(context: RunContext) -> str:
    die_once("before the refunds")
    for order in ORDERS:
        await context.tool_manager.handle_call(ToolCallPart("refund_order", {"order": order}, f"script__{order}"))
    return "refunded"


lead = app.add("lead", leading)
scripter = app.add("scripter", scripting)
"""
# An inner agent starts again, whereas a script repeats only the call that was running.
ORDERS_PAID = {"lead": [1, 2, 1, 2, 3], "scripter": [1, 2, 2, 3]}


@pytest.fixture
def agents(old, new):
    for side in (old, new):
        side.add_to_program(AGENTS)


def assert_one_key_for_each_order(folder, agent):
    effects = keyed_effects_in(folder)
    assert [order for order, _, _ in effects] == ORDERS_PAID[agent]
    assert len({(order, key) for order, key, _ in effects}) == 3
    return effects


@beside_0_6
@pytest.mark.parametrize(("agent", "kind"), [("lead", "sqlite"), ("scripter", "postgres")])
def test_a_task_that_0_6_has_begun_keeps_its_keys(old, new, agents, tmp_path, agent):
    task_id = submit_and_die(old, agent, tmp_path, "in refund 2")
    new.start_worker()
    assert result_of(new, agent, task_id) == "Done."
    effects = assert_one_key_for_each_order(tmp_path, agent)
    assert [side for _, _, side in effects[1:3]] == ["old", "new"]


@beside_0_6
@pytest.mark.parametrize("kind", ["sqlite"])
def test_so_does_a_task_that_it_has_taken_over_before_the_first_nested_call(old, new, agents, tmp_path):
    task_id = submit_and_die(new, "lead", tmp_path, "before the refunds")
    (tmp_path / "in refund 2").touch()
    old.start_worker()
    old.worker.wait(PATIENCE_SEC)
    new.start_worker()
    assert result_of(new, "lead", task_id) == "Done."
    effects = assert_one_key_for_each_order(tmp_path, "lead")
    assert [side for _, _, side in effects] == ["old", "old", "new", "new", "new"]


@beside_0_6
@pytest.mark.parametrize(("agent", "kind"), [("lead", "postgres"), ("scripter", "sqlite")])
def test_0_6_leaves_a_task_with_own_keys_alone(old, new, agents, tmp_path, agent):
    def wait_until_left_alone(task_id):
        deadline = time.monotonic() + PATIENCE_SEC
        while "Only an agent of the kind" not in old.converge("why", task_id).stdout:
            assert time.monotonic() < deadline

    task_id = submit_and_die(new, agent, tmp_path, "in refund 2")
    old.start_worker()
    wait_until_left_alone(task_id)

    # With `--changed`, 0.6 writes to the journal.
    output_of(old.converge("cancel", task_id))
    output_of(old.converge("retry", task_id, "--changed"))
    wait_until_left_alone(f"{task_id}~2")

    new.start_worker()
    assert result_of(old, agent, f"{task_id}~2") == "Done."
    effects = assert_one_key_for_each_order(tmp_path, agent)
    assert len({key for _, key, _ in effects}) == 3
    assert {side for _, _, side in effects} == {"new"}
    output_of(old.converge("task", f"{task_id}~2"))
    output_of(old.converge("store", "check"))


@beside_the_previous_release
@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize(("agent", "kind"), [("lead", "sqlite"), ("scripter", "postgres")])
def test_a_task_with_own_keys_is_taken_over_and_keeps_them(old, new, agents, tmp_path, agent, first):
    first, second = (old, new) if first == "old" else (new, old)
    task_id = submit_and_die(first, agent, tmp_path, "in refund 2")
    second.start_worker()
    assert result_of(second, agent, task_id) == "Done."
    effects = assert_one_key_for_each_order(tmp_path, agent)
    assert len({key for _, key, _ in effects}) == 3
    assert [side for _, _, side in effects[1:3]] == [first.name, second.name]
    output_of(old.converge("task", task_id))
    output_of(old.converge("store", "check"))
