"""Decisions that a person has to allow, in a runtime: they wait, are answered, and are carried out once."""

import asyncio
from typing import Any
lazy from collections.abc import Iterator
lazy from pathlib import Path

import pytest
from attrs import frozen

from converge.coordination.approvals import Approvals, ApprovalState
from converge.coordination.task_manager import TaskManager
from converge.core.agent import Outcome
from converge.core.decisions import ClaimTask, Decision, InvokeTool, ReleaseTask, ReportTask, SendMessage, SubmitTask
from converge.core.message import Message
from converge.core.task import Task
from converge.core.tools import ToolRegistry, tool
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.policy.approval import ApprovalPolicy
from converge.policy.errors import PolicyOptionError
from converge.policy.safety import ActionPolicy
from converge.runtime._approvals.gate import ApprovalGate
from converge.runtime.executor import StandardExecutor
from converge.runtime.loop import AgentRuntime
from tests.core.runtime.conftest import PATIENCE_SEC, Scripted, World, until
lazy from converge.core.store import Store

WIRE = InvokeTool("wire", {"euros": 10})


class Bank:
    """Tools that note their calls."""

    def __init__(self) -> None:
        self.wired: list[int] = []
        self.tools = ToolRegistry()

        @tool
        async def wire(euros: int) -> int:
            self.wired.append(euros)
            return euros

        @tool
        async def hang() -> None:
            self.wired.append(0)
            await asyncio.Event().wait()

        self.tools.register(wire)
        self.tools.register(hang)


@pytest.fixture
def bank() -> Bank:
    return Bank()


@pytest.fixture(params=["memory", "sqlite"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    with MemoryStore() if request.param == "memory" else SQLiteStore(tmp_path / "run.db") as store:
        yield store


def options(store: Store, bank: Bank, *needed_for: str, **more: Any) -> dict[str, Any]:
    policy = ApprovalPolicy(needed_for or ["InvokeTool:wire"], more.pop("timeout_sec", 3600.0))
    return {
        "task_manager": TaskManager(store),
        "tool_registry": bank.tools,
        "approvals": Approvals(store),
        "approval_policy": policy,
        **more,
    }


async def asked(agent: Scripted, store: Store) -> str:
    """The id under which the first decision of the agent waits."""
    await until(lambda: len(agent.outcomes) == 1 and agent.outcomes[0].status == "waiting")
    (record,) = Approvals(store).waiting()
    assert agent.outcomes[0].value == record.id
    return record.id


async def last_outcome(agent: Scripted, calls: int = 2) -> Outcome:
    await agent.called(calls)
    (outcome,) = agent.shown[calls - 1][2][-1:]
    return outcome


async def test_what_a_person_allows_is_carried_out_and_the_agent_sees_it(
    store: Store, world: World, bank: Bank
) -> None:
    agent = Scripted([WIRE])
    await world.started(agent, **options(store, bank))
    approval_id = await asked(agent, store)
    assert (bank.wired, agent.calls) == ([], 1), "nothing is done, and waiting calls decide no second time"
    Approvals(store).approve(approval_id, by="carol")
    outcome = await last_outcome(agent)
    assert (outcome.decision, outcome.status, outcome.value, bank.wired) == (WIRE, "done", 10, [10])
    record = Approvals(store).get(approval_id)
    assert record is not None
    assert (record.standing, record.outcome) == (ApprovalState.DONE, "done")
    assert world.counted("converge_decisions_waiting_total") == 1


async def test_a_bug_in_an_approved_tool_is_logged(world: World, bank: Bank, caplog: pytest.LogCaptureFixture) -> None:
    @tool
    async def close_account() -> None:
        raise LookupError("no account")

    bank.tools.register(close_account)
    store = MemoryStore()
    agent = Scripted([InvokeTool("close_account", {})])
    await world.started(agent, **options(store, bank, "InvokeTool"))
    Approvals(store).approve(await asked(agent, store), by="carol")
    assert (await last_outcome(agent)).error == "LookupError: no account"
    assert caplog.text.count("InvokeTool failed (tool 'close_account')") == 1
    assert caplog.text.count("in close_account") == 1


async def test_a_task_whose_end_is_denied_does_not_stay_with_its_agent(store: Store, world: World, bank: Bank) -> None:
    settings = options(store, bank, "ReportTask", "ReleaseTask")
    tasks: TaskManager = settings["task_manager"]
    tasks.submit_many([Task(id="reported"), Task(id="released")])
    agent = Scripted(
        [ClaimTask("reported"), ClaimTask("released")], [ReportTask("reported", 1), ReleaseTask("released")]
    )
    await world.started(agent, **settings)
    await until(lambda: len(Approvals(store).waiting()) == 2)
    for record in Approvals(store).waiting():
        Approvals(store).deny(record.id, by="carol")
    for task_id, reason in {
        "reported": "its result was not stored: carol denied it",
        "released": "it was not put back: carol denied it",
    }.items():
        assert (await tasks.wait_async(task_id, PATIENCE_SEC)).error == reason


async def test_what_is_denied_is_refused_with_the_reason(store: Store, world: World, bank: Bank) -> None:
    agent = Scripted([WIRE])
    await world.started(agent, **options(store, bank))
    Approvals(store).deny(await asked(agent, store), by="carol", reason="not today")
    outcome = await last_outcome(agent)
    assert (outcome.status, outcome.error, bank.wired) == ("refused", "carol denied it: not today", [])
    await asyncio.sleep(0.6)  # two more looks of the watch
    assert agent.calls == 2, "told once"


async def test_what_nobody_answers_in_time_is_refused(store: Store, world: World, bank: Bank) -> None:
    agent = Scripted([WIRE])
    await world.started(agent, **options(store, bank, timeout_sec=0.1))
    outcome = await last_outcome(agent)
    assert (outcome.status, outcome.error, bank.wired) == ("refused", "nobody approved it within 0 s", [])


async def test_an_answer_given_while_the_agent_was_away_counts_after_its_start(
    store: Store, world: World, bank: Bank
) -> None:
    agent = Scripted([WIRE])
    runtime = await world.started(agent, **options(store, bank))
    approval_id = await asked(agent, store)
    await runtime.stop()
    Approvals(store).approve(approval_id, by="carol")
    again = Scripted()
    again.identity = agent.identity
    await world.started(again, **options(store, bank))
    outcome = await last_outcome(again, calls=1)
    assert (outcome.decision, outcome.status, bank.wired) == (WIRE, "done", [10])


@pytest.mark.soak_except("memory")
async def test_what_was_begun_when_the_process_ended_is_not_begun_again(store: Store, world: World, bank: Bank) -> None:
    hang = InvokeTool("hang")
    agent = Scripted([hang])
    runtime = await world.started(agent, **options(store, bank, "InvokeTool"))
    Approvals(store).approve(await asked(agent, store), by="carol")
    await until(lambda: bank.wired == [0])
    await runtime.stop()
    again = Scripted()
    again.identity = agent.identity
    await world.started(again, **options(store, bank, "InvokeTool"))
    outcome = await last_outcome(again, calls=1)
    assert (outcome.decision, outcome.status, bank.wired) == (hang, "failed", [0])
    assert "the outcome is unknown" in str(outcome.error)


async def test_the_other_rules_hold_when_it_is_carried_out(store: Store, world: World, bank: Bank) -> None:
    allowed = {"InvokeTool"}

    class Moody(ActionPolicy):
        def is_allowed(self, name: str) -> bool:
            return name in allowed

    agent = Scripted([WIRE])
    await world.started(agent, **options(store, bank, executor_kwargs={"safety_policy": (None, Moody())}))
    approval_id = await asked(agent, store)
    allowed.clear()
    Approvals(store).approve(approval_id, by="carol")
    outcome = await last_outcome(agent)
    assert (outcome.status, outcome.error) == ("refused", "the action policy does not allow InvokeTool")
    assert bank.wired == []


async def test_what_no_policy_allows_does_not_wait(store: Store, world: World, bank: Bank) -> None:
    agent = Scripted([WIRE])
    await world.started(agent, **options(store, bank, executor_kwargs={"safety_policy": (None, ActionPolicy([]))}))
    assert (await last_outcome(agent)).status == "refused"
    assert Approvals(store).all() == []


async def test_an_unsigned_message_waits_and_arrives_fresh_and_a_signed_one_cannot_wait(
    store: Store, world: World, bank: Bank
) -> None:
    peer = await world.peer()
    late = Message(recipient=peer.id, payload={"n": 1}, timestamp=1)
    agent = Scripted()
    agent.answers = [[SendMessage(late), SendMessage(Message(recipient=peer.id).sign(agent.identity))]]
    await world.started(agent, **options(store, bank, "SendMessage"))
    await until(lambda: len(agent.outcomes) == 2)
    waiting, refused = agent.outcomes
    assert (waiting.status, refused.status) == ("waiting", "refused")
    assert "send it unsigned" in str(refused.error)
    Approvals(store).approve(str(waiting.value), by="carol")
    message = await peer.hear()
    assert (message.payload, message.sender, message.timestamp > 1) == ({"n": 1}, agent.id, True)


async def test_a_task_waits_among_decisions_that_do_not(store: Store, world: World, bank: Bank) -> None:
    held = Task("held", "work", pool_id=None)
    agent = Scripted([InvokeTool("wire", {"euros": 1}), SubmitTask(held), InvokeTool("wire", {"euros": 2})])
    given = options(store, bank, "SubmitTask")
    await world.started(agent, **given)
    await agent.called(2)
    assert bank.wired == [1, 2]
    assert [outcome.status for outcome in agent.shown[1][2]] == ["done", "waiting", "done"]
    assert given["task_manager"].get_task("held") is None
    (record,) = Approvals(store).waiting()
    Approvals(store).approve(record.id, by="carol")
    await until(lambda: given["task_manager"].get_task("held") is not None)


async def test_a_policy_that_fails_asks_a_person(store: Store, world: World, bank: Bank) -> None:
    class Broken(ApprovalPolicy):
        def asks(self, name: str, decision: Decision) -> bool:
            raise SystemExit(name)

    agent = Scripted([ClaimTask("t")])
    await world.started(agent, **{**options(store, bank), "approval_policy": Broken([])})
    await asked(agent, store)


async def test_a_store_that_is_away_for_a_while_delays_an_approval(
    world: World, bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = MemoryStore()
    agent = Scripted([WIRE])
    given = options(store, bank)
    await world.started(agent, **given)
    approval_id = await asked(agent, store)
    away = monkeypatch.context()
    with away as patch:

        def fails(*_: object) -> None:
            raise OSError("the disk is away")

        patch.setattr(given["approvals"], "start", fails)
        Approvals(store).approve(approval_id, by="carol")
        await until(lambda: world.counted("converge_approval_failures_total") >= 1)
        assert bank.wired == []
    outcome = await last_outcome(agent)
    assert (outcome.status, bank.wired) == ("done", [10])


async def test_approvals_need_a_policy_and_a_policy_needs_approvals(world: World) -> None:
    agent = Scripted()
    with pytest.raises(ValueError, match="approvals and approval_policy must be given together"):
        AgentRuntime(agent, world.runtime(agent).transport, approvals=Approvals())


@pytest.mark.parametrize(
    ("needed_for", "timeout", "error"),
    [
        ("InvokeTool", 1, "give a list of decision names"),
        ([3], 1, "contains 3"),
        (["InvokeTool:"], 1, 'write "SubmitTask" or "InvokeTool:NAME"'),
        (["JoinPool:p"], 1, 'only "InvokeTool" can have a name after a colon'),
        ([], 0, "timeout_sec is 0"),
        ([], float("nan"), "timeout_sec is nan"),
        ([], True, "timeout_sec is True"),
    ],
)
def test_a_policy_that_makes_no_sense_is_refused(needed_for: Any, timeout: Any, error: str) -> None:
    with pytest.raises(PolicyOptionError, match=error):
        ApprovalPolicy(needed_for, timeout)


async def test_the_last_stop_ends_the_watch(store: Store, world: World, bank: Bank) -> None:
    given = options(store, bank)
    runtimes = [await world.started(Scripted(), **given) for _ in range(3)]
    for runtime in runtimes:
        await runtime.stop()
    names = {task.get_name() for task in asyncio.all_tasks()}
    assert "converge-approvals" not in names
    async with asyncio.timeout(PATIENCE_SEC):
        await world.started(Scripted(), **given)


async def test_an_agent_with_a_misspelt_rule_does_not_start(world: World, bank: Bank) -> None:
    with pytest.raises(PolicyOptionError, match="Did you mean 'wire'"):
        await world.started(Scripted([WIRE]), **options(MemoryStore(), bank, "InvokeTool:wires"))
    assert bank.wired == []


async def test_a_request_is_withdrawn_when_its_task_is_cancelled(store: Store, world: World, bank: Bank) -> None:
    TaskManager(store).submit(Task("rent"))
    await world.started(Scripted([ClaimTask("rent"), WIRE]), **options(store, bank))
    await until(lambda: bool(Approvals(store).waiting()))
    TaskManager(store).cancel_task("rent")
    await until(lambda: not Approvals(store).waiting())
    (record,) = Approvals(store).all()
    assert (record.error, bank.wired) == ("it was for attempt 1 of task rent, which has ended", [])


async def test_what_was_approved_for_one_attempt_does_not_touch_the_next(world: World, bank: Bank) -> None:
    store = MemoryStore()
    TaskManager(store).submit(Task("rent"))
    given = options(store, bank, "InvokeTool", "ReportTask")
    agent = Scripted([ClaimTask("rent"), WIRE, ReportTask("rent", "paid")])
    runtime = await world.started(agent, **given)
    await until(lambda: len(Approvals(store).waiting()) == 2)
    await runtime.stop()
    for record in Approvals(store).waiting():
        Approvals(store).approve(record.id, by="carol")
    assert given["task_manager"].claim(agent.id, "rent").attempt == 2
    calls = agent.calls
    await runtime.start()
    assert ((await last_outcome(agent, calls + 1)).status, bank.wired) == ("refused", [])
    assert given["task_manager"].get_task("rent").state.value == "assigned"


async def test_a_report_that_waits_does_not_land_on_a_new_task_of_the_same_id(world: World, bank: Bank) -> None:
    store = MemoryStore()
    given = options(store, bank, "ReportTask")
    tasks = given["task_manager"]
    tasks.submit(Task("rent", "May"))
    agent = Scripted([ClaimTask("rent"), ReportTask("rent", "May is paid")])
    await world.started(agent, **given)
    await until(lambda: bool(Approvals(store).waiting()))
    Approvals(store).approve(Approvals(store).waiting()[0].id, by="carol")
    tasks.cancel_task("rent")
    tasks.forget("rent")
    tasks.submit(Task("rent", "June"))
    assert tasks.claim(agent.id, "rent").attempt == 1
    await until(lambda: not Approvals(store).of_agent(agent.id))
    assert tasks.get_task("rent").state.value == "assigned"


async def test_a_request_outlives_an_attempt_that_has_completed_its_task(world: World, bank: Bank) -> None:
    store = MemoryStore()
    tasks = TaskManager(store)
    tasks.submit(Task("rent"))
    await world.started(Scripted([ClaimTask("rent"), WIRE, ReportTask("rent", "ordered")]), **options(store, bank))
    await tasks.wait_async("rent", PATIENCE_SEC)
    Approvals(store).approve(Approvals(store).waiting()[0].id, by="carol")
    await until(lambda: bank.wired == [10])


async def test_a_rule_covers_a_subclass_with_its_own_handler(world: World, bank: Bank) -> None:
    class SubmitUrgently(SubmitTask): ...

    async def handle(decision: Decision) -> None: ...

    agent, handlers = Scripted([SubmitUrgently(Task("t"))]), {"custom_handlers": {SubmitUrgently: handle}}
    await world.started(agent, **options(MemoryStore(), bank, "SubmitTask", executor_kwargs=handlers))
    await until(lambda: bool(agent.outcomes))
    assert agent.outcomes[0].status == "waiting"


def test_a_field_cannot_turn_a_decision_into_another_one() -> None:
    @frozen
    class Label(Decision):
        task_id: str
        type: str

    with pytest.raises(TypeError, match=r"Label\.type .* rename the field"):
        Approvals().ask("a", Label("rent", type="CancelTask"))


def test_none_is_shown_in_a_custom_decision() -> None:
    @frozen
    class Grant(Decision):
        limit: int | None = 10

    (approvals := Approvals()).ask("a", Grant(limit=None))
    assert approvals.waiting()[0].text == "Grant(limit=None)"


async def test_an_agent_is_not_idle_while_an_approved_tool_runs(
    world: World, bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("converge.runtime.loop._WORKING_SEC", 0.0)
    TaskManager(store := MemoryStore()).submit(Task("rent"))
    agent = Scripted([ClaimTask("rent"), InvokeTool("hang", {})])
    runtime = await world.started(agent, **options(store, bank, "InvokeTool"))
    await until(lambda: runtime.status().idle_since is not None)
    Approvals(store).approve(Approvals(store).waiting()[0].id, by="carol")
    await until(lambda: bool(bank.wired))
    assert runtime.status().idle_since is None


async def test_nobody_is_asked_about_a_call_with_invalid_arguments(store: Store, bank: Bank) -> None:
    approvals = Approvals(store)
    gate = ApprovalGate("a", approvals, ApprovalPolicy(["InvokeTool:wire"]))
    invalid = InvokeTool("wire", {"euros": "ten"})

    failed, waiting = await StandardExecutor("a", tool_registry=bank.tools, approvals=gate).execute([invalid, WIRE])

    assert failed.status == "failed"
    assert "Expected `int`, got `str` - at `$.euros`" in failed.error
    assert [record.id for record in approvals.waiting()] == [waiting.value]


async def test_a_custom_handler_may_accept_other_arguments_than_its_tool(store: Store, bank: Bank) -> None:
    gate = ApprovalGate("a", Approvals(store), ApprovalPolicy(["InvokeTool:wire"]))
    executor = StandardExecutor("a", tool_registry=bank.tools, approvals=gate, custom_handlers={InvokeTool: print})

    (outcome,) = await executor.execute([InvokeTool("wire", {"euros": "ten"})])

    assert outcome.status == "waiting"
