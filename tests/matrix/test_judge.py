"""The judge finds each kind of fault, and the exceptions excuse only what they name."""

import pytest

from converge.core.task import Task, TaskState
from tests.matrix.batches import Batch
from tests.matrix.cells import Cell
from tests.matrix.expectations import assert_as_expected, fault_of
from tests.matrix.facts import Facts
from tests.matrix.judge import Verdict, judge
from tests.matrix.shop.settings import USER

WARNING = "WARNING by_task converge.logger: task t1: its calls differ, so an effect may be doubled or lost"
ONCE = "+A1 +B2"
TWICE = "+A1 +A2 +B3"


def facts_of(cell, requests, *, log=(), error=None, user=USER):
    """`requests` has a word for each: "+" to pay or "-" to take back, the order, and the key."""
    cell = Cell(*cell.split("."))
    notes = [{"what": "error"}]
    for sign, order, key in requests.split():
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
    ("cell", "requests", "log", "fault"),
    [
        ("task.random_id", TWICE, [WARNING], None),
        ("task.random_id", TWICE, [], "has paid twice, without a warning"),
        ("task.random_id", TWICE, [WARNING.replace("t1", "t2")], "has paid twice, without a warning"),
        ("workflow.random_id", TWICE, [WARNING], "has paid twice, with a warning"),
        ("task.llm", TWICE, [WARNING], "has paid twice, with a warning"),
        ("task.random_id", ONCE, [WARNING], "is right, but has a warning"),
    ],
)
def test_a_warning_excuses_only_the_cells_of_the_table(cell, requests, log, fault):
    assert fault_of(Batch("kill_in", []), facts_of(cell, requests, log=log)) == fault


def test_a_failure_shows_the_cell_its_requests_and_its_log():
    with pytest.raises(AssertionError, match=r"(?s)task\.llm under kill_in.*A \+1 with the key 2.*may be doubled"):
        assert_as_expected(Batch("kill_in", []), [facts_of("task.llm", TWICE, log=[WARNING])])
