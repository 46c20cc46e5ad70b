"""0.7 and the previous release obey the rank of an interrupted task, and the period of a retry."""

import json

import pytest

from tests.releases.recorded import PREVIOUS_RELEASE, RELEASE_0_7
from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_0_7,
    beside_0_7_and_the_previous_release,
    beside_the_previous_release,
    lines_of,
    output_of,
    stored,
    wait_for_lines,
)

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize("kind", ["sqlite", "postgres"])]

SHIPPING = """
import asyncio
from converge.app import Limit

async def dispatch(order: str, tenant: str = "acme") -> None:
    with (SHARED / "dispatched").open("a") as file:
        print(order, file=file)
    while not (SHARED / "may-go-on").exists():
        await asyncio.sleep(0.05)

plain = app.task(name="plain", concurrency=1)(dispatch)
limited = app.task(name="limited", limits=[Limit(running=1), Limit(running=1, per="tenant")])(dispatch)
"""
PAYING = """
from converge.app import tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

@tool
async def settle(invoice: int) -> str:
    \"""Pay an invoice.\"""
    with (SHARED / "settled").open("a") as file:
        print(invoice, file=file)
    return "paid"

def settle_three(messages):
    done = sum(message.role == "tool" for message in messages)
    return Reply("", (ToolCall("1", "settle", {"invoice": done}),)) if done < 3 else "All paid."

def pass_on(messages):
    if messages[-1].role == "tool":
        return messages[-1].content
    return Reply("", (ToolCall("1", "cashier", {"request": "Pay."}),))

cashier = app.add("cashier", LLMAgent, ScriptedProvider(settle_three), tools=[settle])
front = app.add("front", LLMAgent, ScriptedProvider(pass_on), tools=[cashier])
"""
DECLINE_YESTERDAY = """
import time
from jobs import *
from converge.app import TaskFailed
from converge.app import _options

today = _options.user_budget_id
_options.user_budget_id = lambda user, period_sec, now: today(user, period_sec, now - period_sec)
handle = {agent}.options(user="ann", budget={{"requests": 3, "per": 86_400}}).submit("Pay.")
try:
    handle.result(60)
except TaskFailed as failed:
    assert "limit" in failed.reason, failed
    print(handle.id)
"""


@pytest.mark.parametrize("function", ["plain", "limited"])
@pytest.mark.parametrize(
    ("release", "first"), [(RELEASE_0_7, "new"), (PREVIOUS_RELEASE, "new"), (PREVIOUS_RELEASE, "old")]
)
def test_the_other_release_goes_on_with_the_interrupted_task_first(old, new, address, tmp_path, function, first):
    for side in (old, new):
        side.add_to_program(SHIPPING)
    first, second = (old, new) if first == "old" else (new, old)
    first.start_worker()
    output_of(first.run("-c", f"from jobs import *\n{function}.submit('first')"))
    wait_for_lines(tmp_path / "dispatched", 1)
    output_of(second.run("-c", f"from jobs import *\nfor order in 'abc': {function}.submit(order)"))
    first.end_worker()
    orders = [task for task in stored(address, "task:").values() if "order" in task.get("inputs", ())]
    ranks = {task["inputs"]["order"]: task["_lane"][1] for task in orders}
    assert all(ranks["first"] < ranks[order] for order in "abc")

    output_of(second.converge("store", "check"))
    findings = [
        finding for finding in json.loads(second.converge("doctor", "--json").stdout) if finding["status"] != "ok"
    ]
    assert all("is running" in finding["text"] for finding in findings), "only the lack of a worker is amiss"
    assert "first" in output_of(second.converge("tasks", "--waiting"))
    (tmp_path / "may-go-on").touch()
    second.start_worker()
    wait_for_lines(tmp_path / "dispatched", 5)
    assert lines_of(tmp_path / "dispatched") == ["first", "first", "a", "b", "c"]
    second.end_worker()
    output_of(first.converge("store", "check"))


def retry_what_was_declined_yesterday(agent, first, second, operator):
    """Have a task declined under `first`, and retried by `operator`. Return its answer under `second`."""
    first.start_worker()
    task_id = output_of(first.run("-c", DECLINE_YESTERDAY.format(agent=agent))).split()[-1]
    first.end_worker()
    assert "warning" not in output_of(operator.converge("retry", task_id))
    second.start_worker()
    return output_of(second.run("-c", f"from jobs import *\nprint({agent}.handle('{task_id}~2').result(60))"))


@beside_0_7_and_the_previous_release
@pytest.mark.parametrize("second", ["old", "new"])
def test_a_task_that_an_older_release_has_declined_goes_on_under_either_release(old, new, tmp_path, second):
    for side in (old, new):
        side.add_to_program(PAYING)
    answer = retry_what_was_declined_yesterday("cashier", old, {"old": old, "new": new}[second], new)
    assert ("All paid." in answer, lines_of(tmp_path / "settled")) == (True, ["0", "1", "2"])
    output_of(old.converge("store", "check"))


@beside_0_7
@pytest.mark.parametrize("is_upgrade", [True, False])
def test_a_specialist_that_0_7_leaves_in_the_old_period_repeats_no_effect(old, new, tmp_path, is_upgrade):
    for side in (old, new):
        side.add_to_program(PAYING)
    first, second = (old, new) if is_upgrade else (new, old)
    answer = retry_what_was_declined_yesterday("front", first, second, new)
    assert ("cashier has failed" in answer, lines_of(tmp_path / "settled")) == (True, ["0", "1"])


@beside_the_previous_release
@pytest.mark.parametrize("first", ["old", "new"])
def test_a_specialist_goes_on_in_the_present_period_under_the_other_release(old, new, tmp_path, first):
    for side in (old, new):
        side.add_to_program(PAYING)
    first, second = (old, new) if first == "old" else (new, old)
    answer = retry_what_was_declined_yesterday("front", first, second, first)
    assert ("All paid." in answer, lines_of(tmp_path / "settled")) == (True, ["0", "1", "2"])
