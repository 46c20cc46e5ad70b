"""What a store on a network asks of its users: few calls, none on the event loop, and care with lost answers."""

import asyncio
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from converge.app import App
from converge.app._client import in_event_loop
from converge.application.application import Application
from converge.application.config import load_config
from converge.coordination.delegation import DelegationProtocol
from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core._store.notices import as_of_now
from converge.core._store.records import update
from converge.core.agent import Agent, AgentState
from converge.core.decisions import ClaimTask, Decision, Delegate, ReportTask, SendMessage, SubmitTask, Vote
from converge.core.errors import OutcomeUnknown, StoreUnavailable
from converge.core.message import Message
from converge.core.plain import Plain
from converge.core.store import Lanes, VersionedStore
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.plugins import default_manager
from converge.runtime.executor import StandardExecutor
from tests.core.coordination.conftest import ManualClock

Fault = Callable[[Callable[[], object]], object]
METHODS = {name for name in dir(VersionedStore) if name[0] != "_" and callable(getattr(VersionedStore, name))}


class Remote(MemoryStore):
    """Passes each call to `server` after `delay` seconds. Each of `faults` takes the place of one call."""

    blocking = shared = networked = True

    def __init__(self, delay: float = 0.0) -> None:
        self.server, self.delay = MemoryStore(), delay
        self.calls: list[str] = []
        self.on_the_loop: list[str] = []
        self.faults: list[Fault] = []
        for name in METHODS - {"lanes"}:
            setattr(self, name, partial(self._call, self.server, name))

    def lanes(self, prefix):
        lanes = self.server.lanes(prefix)
        return SimpleNamespace(**{name: partial(self._call, lanes, name) for name in Lanes.__abstractmethods__})

    def _call(self, target: object, name: str, *args: Any, **kwargs: Any) -> object:
        if in_event_loop():
            self.on_the_loop.append("".join(traceback.format_stack(limit=6)))
        if name == "may_have_changed":
            return True
        self.calls.append(name)
        time.sleep(self.delay)
        call = partial(getattr(target, name), *args, **kwargs)
        return self.faults.pop(0)(call) if self.faults else call()


def answered(call: Callable[[], object]) -> object:
    return call()


def answer_lost(call: Callable[[], object]) -> None:
    call()
    raise OutcomeUnknown


def request_lost(_: object) -> None:
    raise OutcomeUnknown


def unreachable(_: object) -> None:
    raise StoreUnavailable


class Busy(Agent):
    """Uses all that is kept in a store, and ends."""

    def decide(self, messages: list[Message], tasks: list[Task]) -> list[Decision]:
        if messages:
            self.state = AgentState.OFFLINE
            return [Vote("v", 1), Delegate("another", ["all"])]
        if not tasks:
            return [SubmitTask(Task("t", pool_id="p"))]
        if tasks[0].assigned_to is None:
            return [ClaimTask("t")]
        return [ReportTask("t", 1), SendMessage(Message(recipient=self.id))]


CONFIG = """
store = { use = "remote" }
transport = { use = "store" }
approvals = { needed_for = ["Delegate"] }
pools = [{ id = "p", trust = "default", limits = { decisions = { per_second = 1000 } } }]
agents = [{ use = "busy", pools = ["p"] }]
"""


@pytest.mark.guarantee("A blocking store is never")
async def test_a_run_never_calls_a_slow_store_on_its_event_loop(tmp_path: Path) -> None:
    (tmp_path / "converge.toml").write_text(CONFIG)
    store, plugins = Remote(0.02), default_manager().copy()

    def connect() -> Remote:
        store.changes()
        return store

    connect.shared, connect.networked = store.shared, store.networked
    with plugins.override("store", "remote", connect), plugins.override("agent", "busy", Busy):
        assert await Application(load_config(tmp_path / "converge.toml"), plugins=plugins).run(lambda _: None)
    assert store.on_the_loop == []
    assert {"notices_under", "compare_and_set", "close"} <= {*store.calls}


@pytest.mark.guarantee("A blocking store is never")
async def test_an_app_never_calls_its_store_on_the_event_loop() -> None:
    app = App(store := Remote())

    @app.task
    async def double(number: int) -> int:
        return 2 * number

    @app.agent
    async def clerk(number: int) -> int:
        double.submit(0).cancel()
        return await double.submit(number)

    async with app.workers():
        assert await clerk.ask(2) == 4
        await app.tasks.wait_async(await asyncio.to_thread(lambda: double.submit(1).id))
    assert store.on_the_loop == []


def test_the_number_of_calls_does_not_grow_with_the_number_of_tasks() -> None:
    def calls(count: int) -> list[str]:
        store, tasks = Remote(), [Task(f"t{number}") for number in range(count)]
        ids = TaskManager(store).submit_many(tasks)
        TaskManager(store).submit_many(tasks)
        assert len(TaskManager(store).list_pending_tasks()) == len(TaskManager(store).get_tasks(ids)) == count
        assert all(TaskManager(store).claim_many("anna", ids))
        assert not any(TaskManager(store).claim_many("anna", [f"no-{each}" for each in ids[:2]]))
        return store.calls

    assert calls(3) == calls(50)


def test_calls_that_wait_together_share_one_read_and_miss_nothing() -> None:
    store = Remote()
    tasks, pools = TaskManager(store), PoolManager(store)
    pools.create_pool({"id": "p"})

    def look() -> tuple[int, list[str]]:
        return len(tasks.list_pending_tasks()), pools.get_pools_for_agent("anna")

    look()
    TaskManager(store).submit(Task())
    store.calls.clear()
    first, second, third = (as_of_now(look) for _ in range(3))
    assert first() == second() == (1, [])
    assert store.calls == ["changes", "read", "get_many", "changes"]  # the feed has no values
    tasks.submit(Task())
    pools.join_pool("anna", "p")
    assert third() == (2, ["p"])


def test_waiting_times_out_on_a_store_that_always_may_have_changed() -> None:
    tasks = TaskManager(Remote())
    with pytest.raises(TimeoutError):
        tasks.wait(tasks.submit(Task()), 0.01)


@pytest.mark.parametrize("fault", [answer_lost, request_lost])
def test_each_change_of_a_task_is_made_once_when_its_outcome_is_unknown(fault: Fault) -> None:
    tasks = TaskManager(store := Remote())
    tasks.submit(Task("first"))  # stores the format number
    steps: list[Callable[[], object]] = [
        lambda: tasks.submit(Task("t", constraints={"max_retries": 1})),
        lambda: tasks.claim("anna", "t"),
        lambda: tasks.fail_task("t", "no", agent_id="anna"),
        lambda: tasks.claim("anna", "t"),
        lambda: tasks.report("anna", "t", 1),
    ]
    for step in steps:
        store.faults = [fault]
        step()
    assert [each.event for each in tasks.history("t")] == ["submitted", "claimed", "failed", "claimed", "completed"]


@pytest.mark.parametrize("fault", [answer_lost, request_lost])
def test_a_claim_that_is_repeated_after_an_outage_is_still_the_first_attempt(fault: Fault) -> None:
    tasks = TaskManager(store := Remote())
    tasks.submit(Task("t", constraints={"max_retries": 0}))
    store.faults = [answered, fault, unreachable]  # a first claim reads the format, and then writes
    with pytest.raises(OutcomeUnknown):
        tasks.claim("anna", "t")
    assert tasks.claim("anna", "t")
    assert [claim.attempt for claim in tasks.claims_of("anna")] == [1]


def test_an_update_is_never_made_twice() -> None:
    def append(value: Plain) -> Plain:
        return str(value or "") + "x"

    def overtaken(call: Callable[[], object]) -> object:
        store.server.put("k", "xxxy")
        return call()

    store = Remote()
    for fault in (answer_lost, request_lost):
        store.faults = [answered, fault]
        update(store, "k", append)
    assert store.get("k") == "xx"
    store.faults = [answered, answer_lost, overtaken]
    with pytest.raises(OutcomeUnknown):
        update(store, "k", append)
    assert store.get("k") == "xxxy"


def test_an_equal_value_does_not_confirm_the_update_of_a_counter() -> None:
    store = Remote()

    def another_writer_counts(_: object) -> None:
        store.server.put("count", 1)
        raise OutcomeUnknown

    store.faults = [answered, another_writer_counts]
    with pytest.raises(OutcomeUnknown):
        update(store, "count", lambda _: 1, is_counter=True)


@pytest.mark.parametrize(("fault", "is_retried"), [(unreachable, True), (request_lost, False)])
async def test_a_delegation_is_retried_only_if_it_was_certainly_not_stored(fault: Fault, is_retried: bool) -> None:
    store = Remote()
    executor = StandardExecutor("a", delegation_protocol=DelegationProtocol(store))
    store.faults = [fault] * 10
    (outcome,) = await executor.execute([Delegate("b", ["read"])])
    assert (outcome.status, outcome.is_temporary) == ("failed", is_retried)


def test_after_an_outage_holders_have_time_to_renew() -> None:
    tasks = TaskManager(store := Remote(), clock=(clock := ManualClock()))
    tasks.claim_many("anna", tasks.submit_many(Task(name, constraints={"claim_ttl_sec": 30}) for name in "ab"))
    store.faults = [unreachable]
    with pytest.raises(StoreUnavailable):
        tasks.sync()
    clock.advance(600)
    assert tasks.release_expired_claims() == []
    assert not tasks.claim("bob", "a")
    tasks.renew_claim("anna", "a")
    clock.advance(15)
    assert tasks.release_expired_claims() == ["b"]
