"""0.8 runs a workflow among the tools of a Pydantic AI agent inline, and 0.9 as a subtask. No takeover pays twice."""

import pytest

from tests.releases.clerks import keyed_effects_in, submit_and_die
from tests.releases.deployment import PATIENCE_SEC
from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_the_previous_release,
    lines_of,
    output_of,
    result_of,
    wait_for_lines,
    wait_until_why_says,
)

pytestmark = [*SIDE_BY_SIDE, beside_the_previous_release, pytest.mark.parametrize("kind", ["sqlite", "postgres"])]

# Each agent answers with the results of its tools. `tasks.log` has the id of the task in which each effect has run.
AGENTS = """
from pydantic_ai import Agent, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel


def calling_in_turn(*calls):
    def reply(messages, _info):
        told = [str(message.parts[0].content) for message in messages[2::2]]
        if len(told) == len(calls):
            return ModelResponse([TextPart(" ".join(told))])
        name, order = calls[len(told)]
        return ModelResponse([ToolCallPart(name, {"order": order}, f"call-{len(told)}")])

    return FunctionModel(reply)


@app.step
async def note_claim(order: int) -> None:
    with (SHARED / "clerk.log").open("a") as file:
        file.write(json.dumps([order, current_call().once_key, SIDE]) + "\\n")
    with (SHARED / "tasks.log").open("a") as file:
        file.write(f"{current_call().task_id}\\n")
    if (SHARED / f"in claim {order}").exists():
        (SHARED / f"in claim {order}").unlink()
        os.kill(os.getpid(), 9)


@app.workflow
async def pay_claim(order: int) -> str:
    await note_claim(order)
    return f"paid-{order}"


@app.workflow
async def review_claim(order: int) -> str:
    await note_claim(order)
    return await receive("verdict", str)


paying = calling_in_turn(("pay_claim", 1), ("pay_claim", 2), ("pay_claim", 3))
reviewing = calling_in_turn(("review_claim", 1), ("pay_claim", 2))
payer = app.add("payer", Agent(paying, tools=[pay_claim]))
assessor = app.add("assessor", Agent(reviewing, tools=[review_claim, pay_claim]))


@app.task
async def settle() -> str:
    return await payer.ask("Go ahead.")
"""
SEND_VERDICT = "from jobs import *\nreview_claim.handle({!r}).send('verdict', 'granted')"
LEFT_ALONE = "of release 0.9 or later"


@pytest.fixture(autouse=True)
def agents(old, new):
    for side in (old, new):
        side.add_to_program(AGENTS)


def orders_and_sides(folder):
    return [(order, side) for order, _, side in keyed_effects_in(folder)]


def assert_one_key_for_each_order(folder):
    effects = keyed_effects_in(folder)
    assert len({(order, key) for order, key, _ in effects}) == len({key for _, key, _ in effects}) == 3


def test_0_8_finishes_the_subtask_and_leaves_the_parked_agent_alone(old, new, tmp_path):
    new.start_worker()
    task_id = output_of(new.converge("submit", "assessor", "--ask", "Go ahead.")).split()[-1]
    wait_for_lines(tmp_path / "tasks.log", 1)
    [review_id] = lines_of(tmp_path / "tasks.log")
    wait_until_why_says(new, review_id, "verdict")
    new.end_worker()

    old.start_worker()
    output_of(old.run("-c", SEND_VERDICT.format(review_id)))
    assert result_of(old, "review_claim", review_id) == "granted"
    wait_until_why_says(old, task_id, LEFT_ALONE)
    assert "a rollback to 0.8 has to wait for 1 open task" in " ".join(new.converge("doctor").stdout.split())
    old.end_worker()

    new.start_worker()
    assert result_of(old, "assessor", task_id) == "granted paid-2"
    assert orders_and_sides(tmp_path) == [(1, "new"), (2, "new")]
    output_of(old.converge("task", task_id))
    output_of(old.converge("store", "check"))


def test_0_8_takes_over_a_killed_subtask_with_its_keys(old, new, tmp_path):
    task_id = submit_and_die(new, "payer", tmp_path, "in claim 2")
    old.start_worker()
    assert result_of(old, "pay_claim", lines_of(tmp_path / "tasks.log")[1]) == "paid-2"
    wait_until_why_says(old, task_id, LEFT_ALONE)
    old.end_worker()

    new.start_worker()
    assert result_of(new, "payer", task_id) == "paid-1 paid-2 paid-3"
    assert orders_and_sides(tmp_path) == [(1, "new"), (2, "new"), (2, "old"), (3, "new")]
    assert_one_key_for_each_order(tmp_path)


def test_the_calls_that_0_8_has_begun_stay_inline_and_later_calls_are_subtasks(old, new, tmp_path):
    task_id = submit_and_die(old, "payer", tmp_path, "in claim 2")
    new.start_worker()
    assert result_of(new, "payer", task_id) == "paid-1 paid-2 paid-3"
    assert orders_and_sides(tmp_path) == [(1, "old"), (2, "old"), (2, "new"), (3, "new")]
    assert_one_key_for_each_order(tmp_path)
    assert [ran_in == task_id for ran_in in lines_of(tmp_path / "tasks.log")] == [True, True, True, False]
    output_of(old.converge("task", task_id))
    output_of(old.converge("store", "check"))


def test_so_it_is_in_an_agent_that_runs_anew_with_its_caller(old, new, tmp_path):
    (tmp_path / "in claim 2").touch()
    old.start_worker()
    output_of(old.converge("submit", "settle", "--id", "s"))
    old.worker.wait(PATIENCE_SEC)
    new.start_worker()
    assert result_of(new, "settle", "s") == "paid-1 paid-2 paid-3"
    assert orders_and_sides(tmp_path)[:2] == [(1, "old"), (2, "old")]
    assert (1, "new") in orders_and_sides(tmp_path)
    assert_one_key_for_each_order(tmp_path)
