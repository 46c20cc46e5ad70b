"""What an operator sees of a store, and taking a task away from an agent."""

from unittest.mock import patch

import pytest

from converge.coordination._tasks.store import PAGE
from converge.coordination.errors import ClaimLost, InvalidTransition
from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.inspection import StoreView
from converge.network.nodes import AgentStatus, NodeDirectory, NodeRecord
from tests.core.coordination.conftest import ManualClock

pytestmark = pytest.mark.quick


def test_a_view_that_starts_late_sees_the_same_as_one_that_followed(manager: TaskManager) -> None:
    statuses = ["running", "waiting", "failed", "done", "cancelled", "retried"]
    manager.submit_many(Task(name) for name in [*statuses, "forgotten"])
    early = StoreView(manager.store)
    assert early.counts() == {"waiting": 7}
    manager.claim_many("a", ["running", "done"])
    manager.report("a", "done", 1)
    manager.cancel_task("cancelled")
    for name in ("failed", "retried", "forgotten"):
        manager.fail_task(name, "no")
    manager.requeue("retried")
    manager.forget("forgotten")
    manager.close()
    early.refresh()
    for view in (early, StoreView(manager.store)):
        seen = {task.id: view.status(task) for task in view.tasks()}
        assert seen == {name: name for name in statuses} | {"retried~2": "waiting"}


def test_explaining_one_task_reads_only_its_dependencies_and_those_at_once(manager: TaskManager) -> None:
    manager.submit_many([Task("a"), Task("b"), Task("other"), Task("c", depends_on=["a", "b"])])
    view = StoreView(manager.store)
    with (
        patch.object(view.store, "get_many", wraps=view.store.get_many) as get_many,
        patch.object(view.store, "list") as listing,
    ):
        assert (task := view.task("c"))
        assert view.sentence(task) == "Waits for a (and 1 more): no agent is running."
    assert (get_many.call_count, listing.call_count) == (2, 0)
    assert view.task("x" * 2_000) is None


def test_old_tasks_leave_the_listing_but_are_still_counted_and_found(manager: TaskManager, clock: ManualClock) -> None:
    manager.submit(Task("open"))
    view = StoreView(manager.store, history=2)
    view.tasks()
    for number in range(9):
        clock.advance(1)
        manager.fail_task(manager.submit(Task(f"{number}-mail")), "no")
    view.refresh()
    assert [task.id for task in view.tasks()] == ["8-mail", "7-mail", "open"]
    assert view.counts() == {"failed": 9, "waiting": 1}
    assert [task.id for task in view.find("0-", limit=5)] == ["0-mail"]


def test_nothing_that_a_summary_returns_can_change_the_view(manager):
    manager.submit(Task("t", ["sum"], {"of": [1]}))
    view = StoreView(manager.store)
    [task] = view.tasks()
    before = repr(view.describe(task))
    for values in (task.objective, task.inputs["of"], task.events(), task.to_task().required_capabilities):
        values.append("x")
    with pytest.raises(AttributeError):
        task.state = "failed"
    assert repr(view.describe(view.task("t"))) == before


def test_a_killed_process_is_hidden_once_its_agents_run_again(manager: TaskManager) -> None:
    for started_at, name in enumerate(["killed", "again"]):
        NodeDirectory(manager.store).write(NodeRecord(name, "host", 1, started_at, "1", (AgentStatus("a", "a", "A"),)))
    assert [node.id for node in StoreView(manager.store).nodes()] == ["again"]


def test_a_snapshot_keeps_nodes_and_pools_until_a_refresh(manager: TaskManager) -> None:
    view = StoreView(manager.store, snapshot=True)
    assert (view.nodes(), view.pools()) == ([], [])
    NodeDirectory(manager.store).write(NodeRecord("new", "host", 1, 0, "1"))
    PoolManager(manager.store).create_pool({"id": "p"})
    assert (view.nodes(), view.pools()) == ([], [])
    view.refresh()
    assert ([node.id for node in view.nodes()], [pool.id for pool in view.pools()]) == (["new"], ["p"])


def test_a_program_that_polls_without_a_refresh_sees_a_new_node(manager: TaskManager) -> None:
    view = StoreView(manager.store)
    assert view.nodes() == []
    NodeDirectory(manager.store).write(NodeRecord("new", "host", 1, 0, "1"))
    assert [node.id for node in view.nodes()] == ["new"]


def test_a_listing_has_all_tasks_of_a_long_lane_and_of_those_beside_it(manager: TaskManager) -> None:
    manager.submit_many(Task(f"t{number}", required_capabilities=["long"]) for number in range(PAGE + 1))
    manager.submit(Task("other", required_capabilities=["short"]))
    assert len(StoreView(manager.store).tasks()) == PAGE + 2


def test_records_of_another_version_are_left_out(manager: TaskManager) -> None:
    for key in ("task:x", "open:x", "pool:x", "approval:x", "node:x"):
        manager.store.put(key, {"new": 1})
    view = StoreView(manager.store)
    assert [*view.tasks(), *view.pools(), *view.approvals(), *view.nodes()] == []


def test_a_revoked_attempt_is_fenced_off_and_does_not_count(manager: TaskManager) -> None:
    manager.claim("a", manager.submit(Task("t", constraints={"max_attempts": 2})))
    manager.revoke_claim("t", by="carol", attempt=1)
    assert manager.history("t")[-1].reason == "released by carol"
    with pytest.raises(ClaimLost):
        manager.report("a", "t", "late")
    with pytest.raises(InvalidTransition, match="task t is pending; only a running one can be released"):
        manager.revoke_claim("t", by="carol")
    manager.claim("b", "t")
    with pytest.raises(InvalidTransition, match="attempt 1 of task t is over; it is at 2"):
        manager.revoke_claim("t", by="carol", attempt=1)
    manager.release_claims("b")
    assert manager.claim("c", "t")
