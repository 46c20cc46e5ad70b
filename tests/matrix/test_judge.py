"""The judge finds each kind of fault, and the exceptions excuse only what they name."""

import pytest

from converge.core.task import Task, TaskState
from tests.matrix.batches import Batch
from tests.matrix.cells import Cell
from tests.matrix.expectations import assert_as_expected, fault_of
from tests.matrix.facts import Facts
from tests.matrix.judge import Verdict, judge
from tests.matrix.shop.settings import USER

ONCE = "+A1 +B2"
TWICE = "+A1 +A2 +B3"
STOPPED = "+A1 stop +A1 +B2"


def facts_of(cell, requests, *, log=(), error=None, user=USER):
    """`requests` has a word for each: "+" to pay or "-" to take back, the order, and the key. Or "stop"."""
    cell = Cell(*cell.split("."))
    notes = [{"what": "error"}]
    for word in requests.split():
        if word == "stop":
            notes.append({"what": "stop", "call": "pay(2)", "earlier": ["pay(1)"], "same_as": 1})
            continue
        sign, order, key = word
        request = {"order": order, "key": key, "euros": int(f"{sign}1"), "user": user, "machine": "one"}
        notes.append({"what": "request", **request})
    state = TaskState.FAILED if error else TaskState.COMPLETED
    task = Task(id="t1", required_capabilities=[f"by_{cell.caller_name}"], state=state, error=error)
    return Facts(cell, notes, [task], approvals=[], log_lines=list(log))


@pytest.mark.parametrize(
    ("interruption", "requests", "options", "verdict"),
    [
        ("kill_in", "+A1 +A1 +B2", {}, Verdict.RIGHT),
        ("kill_in", "+A1 -A2 +A3 +B4", {}, Verdict.RIGHT),
        ("kill_in", STOPPED, {}, Verdict.RIGHT),
        ("kill_in", "+A1 +A2 stop +B3", {}, Verdict.UNANSWERED),
        ("kill_in", TWICE, {}, Verdict.DOUBLED),
        ("kill_in", "+A1 +B1", {}, Verdict.LOST),
        ("kill_in", "+A1 -A2 +A1 +B3", {}, Verdict.LOST),
        ("kill_in", "+A1", {}, Verdict.LOST),
        ("kill_in", "+A1", {"error": "no"}, Verdict.REFUSED),
        ("kill_in", ONCE, {"user": None}, Verdict.WITHOUT_USER),
        ("approval", ONCE, {}, Verdict.UNAPPROVED),
        ("cancel", ONCE, {}, Verdict.RAN_ON),
        ("timeout", ONCE, {}, Verdict.RAN_ON),
        ("grant", ONCE, {}, Verdict.BEYOND_GRANT),
    ],
)
def test_the_verdict_follows_the_requests_to_the_bank(interruption, requests, options, verdict):
    assert judge(interruption, facts_of("task.saga", requests, **options)) is verdict


@pytest.mark.parametrize(
    ("interruption", "model", "cell", "requests", "fault"),
    [
        ("kill_in", "same", "task.random_id", STOPPED, None),
        ("kill_in", "same", "task.random_id", "+A1 stop +A2 +B3", "has paid twice"),
        ("kill_in", "same", "workflow.random_id", STOPPED, "has stopped needlessly"),
        ("error_after", "same", "task.publish", STOPPED, "has stopped needlessly"),
        ("deploy_in", "same", "task.publish", STOPPED, "has stopped needlessly"),
        ("deploy_in", "reword", "task.sdk_run", STOPPED, None),
        ("deploy_in", "reword", "task.sdk", STOPPED, "has stopped needlessly"),
    ],
)
def test_only_the_cells_of_the_table_may_stop_and_they_must_end_right(interruption, model, cell, requests, fault):
    assert fault_of(Batch(interruption, [], model), facts_of(cell, requests)) == fault


def test_a_failure_shows_the_cell_its_requests_its_stops_and_its_log():
    with pytest.raises(AssertionError, match=r"(?s)task\.llm under kill_in.*A \+1 with the key 1.*pay\(2\).*a line"):
        assert_as_expected(Batch("kill_in", []), [facts_of("task.llm", STOPPED, log=["a line"])])
