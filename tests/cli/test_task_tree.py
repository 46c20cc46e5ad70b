"""What the commands show of subtasks, steps, progress, waits and deploys."""

import json
import re

import pytest

from converge.coordination._journal import JournalLog
from converge.coordination._streams.pages import Appender, Item
from converge.coordination._tasks.moves import ReleaseMove
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.nodes import AgentStatus, NodeDirectory, NodeRecord
from tests.dashboard.shop import open_shop


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")
    with SQLiteStore(tmp_path / "run.db") as store:
        yield store


@pytest.fixture
def tasks(store):
    """A manager whose task `top` is running."""
    NodeDirectory(store).write(NodeRecord("n", "host", 7, 0.0, "1", (AgentStatus("w", "worker", "A", ()),)))
    tasks = TaskManager(store)
    tasks.claim("w", tasks.submit(Task("top")))
    return tasks


def masked(text):
    text = re.sub(r"\d\d:\d\d( on [\d-]+)?", "TIME", text)
    return re.sub(r"\b[0-9a-f]{8}\b", "ID", re.sub(r"(?<=\S) +", " ", text))


async def test_each_wait_of_an_app_is_explained_and_none_is_a_problem(converge, store):
    cause = r"waits for your approval of pay(euros=40, note='\x1b')."
    async with open_shop(store, "\x1b") as ids:
        listed = json.loads(converge("tasks", "--json").out)
        assert {masked(task["why"]) for task in listed} == {
            f"Waits for order ID (and 3 more) and, through it, for refund ID, which {cause}",
            f"Waits for refund ID, which {cause}",
            cause.capitalize(),
            "Sleeps until TIME ('cool off').",
            "Waits for the event 'verdict'.",
            "Waits for the event 'verdict' until TIME.",
            "Is delayed until TIME.",
            "Waits its turn under the limits of `pack`.",
            "pack has been working on it since TIME.",
        }
        for task in listed:
            assert converge("why", task["id"]).out == task["why"] + "\n"
        assert "9 open, none stuck" in converge("doctor").out
        tree = masked(converge("task", ids["day()"]).out)
        assert "why\nID order(number=7) running " in tree
        assert "\n  ID refund(euros=40) waiting " in tree

    shown = converge("task", ids["refund(euros=40)"]).out
    assert f'parent id: "{ids["order(number=7)"]}"' in shown
    assert '1 step look_up done "\\u001b"\n2 step notify failed notify failed: ValueError: \\x1b\n' in masked(shown)
    assert '1 {"note": "\\u001b"}' in masked(shown)
    asked = masked(converge("approvals", "list", "--all").out)
    assert "\n    pay(euros=40, note='\\x1b')\n" in asked
    assert "agent" not in asked


def test_long_lists_are_cut_but_keep_what_needs_attention(converge, tasks):
    tasks.submit_many(
        Task(f"c{n}", required_capabilities=["typo"] * (n == 30), constraints={"parent": ["top", 1]}) for n in range(50)
    )
    calls = [(str(n), {"kind": "step", "name": "s"} | ({"ended_at": 1} if n else {})) for n in range(50)]
    JournalLog(tasks.store, "top").append("top", 1, calls)
    Appender(tasks, "top", 1).append("batch", [Item(b"x" * 999, 999, None)] * 50)

    shown = json.loads(converge("task", "top", "--json", "--limit", "2").out)
    assert shown["why"] == "Waits for typo c30 (and 49 more): nobody offers `typo`."
    assert [each["id"] for each in shown["subtasks"]["items"]] == ["c30", "c0"]
    assert [each["number"] for each in shown["steps"]["items"]] == [1, 50]
    assert shown["steps"]["counts"] == {"running": 1, "done": 49}
    assert [each["position"] for each in shown["progress"]["items"]] == [49, 50]
    text = converge("task", "top").out
    assert text.count("… and 30 more") == 3
    assert max(map(len, text.splitlines())) < 250
    assert converge("doctor").out.count("stuck") == 1


def test_a_task_does_not_wait_for_detached_subtasks_or_those_that_follow_it(converge, tasks):
    tasks.submit(Task("free", constraints={"parent": ["top", 1], "detached": True}))
    tasks.submit(Task("next", constraints={"parent": ["top", 1]}, depends_on=["top"]))
    assert masked(converge("why", "next").out) == "Waits for top: worker has been working on it since TIME.\n"


def test_a_subtask_says_that_it_was_cancelled_with_its_parent(converge, tasks):
    tasks.submit(Task("child", constraints={"parent": ["top", None]}))
    tasks.fail_task("top", "no")
    assert masked(converge("why", "child").out) == "Cancelled at TIME because its parent top failed.\n"


def test_a_task_that_is_its_own_parent_or_has_a_damaged_journal_is_still_shown(converge, tasks):
    tasks.claim("w", tasks.submit(Task("loop", constraints={"parent": ["loop", None]})))
    JournalLog(tasks.store, "loop").append("loop", 1, [])
    tasks.store.put(*tasks.store.list("journal:"), "damaged")
    assert "this page of a journal is missing or invalid" in converge("task", "loop").out


@pytest.mark.parametrize("deploys", [1, 60])
def test_deploys_are_not_shown_as_attempts(converge, tasks, deploys):
    for _ in range(deploys):
        tasks.release_claims("w")
        tasks.claim("w", "top")
    tasks.report("w", "top", None)
    shown = masked(converge("task", "top").out)
    assert "stopped 1 worker its worker shut down" in shown
    assert "completed 1 worker" in shown
    assert not re.search("expired|on attempt", shown)


def test_a_parked_task_is_not_stuck_while_no_agent_runs(converge, store):
    tasks = TaskManager(store)
    tasks.claim("w", tasks.submit(Task("t")))
    tasks.carry_out([ReleaseMove("w", "t", 600, waits_for="the post")])
    assert masked(converge("why", "t").out) == "Waits for the post until TIME; no agent is running.\n"
    assert "1 open, none stuck" in converge("doctor").out
