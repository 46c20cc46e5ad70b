"""Grants, approvals and the allow-list in front of an executor or a handler of a plugin. Time is virtual.

`tests/agent_contract/test_ways_to_a_tool.py` has each kind of executor under each kind of agent.
"""

import asyncio

import pytest
from attrs import evolve

from converge.app import App, Worker, current_call, current_journal, tool
from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent, Outcome
from converge.core.decisions import ClaimTask, InvokeTool, LeavePool, SubmitTask
from converge.core.errors import StoreUnavailable, ToolParameterError
from converge.core.identity import Identity
from converge.core.task import Task
from converge.network.transport.local import LocalTransport
from converge.plugins import default_manager
from converge.policy.approval import ApprovalPolicy
from converge.policy.limits import Limit, Limiter, Limits
from converge.policy.safety import ActionPolicy
from converge.runtime.errors import Refused
from converge.runtime.executor import StandardExecutor, StandardExecutorOptions
from converge.runtime.limits import DecisionLimits
from converge.runtime.loop import AgentRuntime

pytestmark = pytest.mark.usefixtures("converge_sandbox")
UP_TO_80 = {"refund": {"euros": {"total": 80}}, "audit": {}, "ship": {}}


def refund(euros, **more):
    return InvokeTool("refund", {"euros": euros, **more}, task_id="t")


class Script(Agent):
    """Makes all of its decisions in its first turn."""

    def __init__(self, decisions):
        super().__init__(Identity.generate())
        self.decisions = decisions
        self.seen = []

    def decide(self, messages, tasks):
        self.seen += self.outcomes
        decisions = self.decisions
        self.decisions = []
        if decisions:
            self.context.call_again(1)
        return decisions


class Desk:
    """The task "t" of Ann, and the tools of an agent that claims it."""

    def __init__(self, may=UP_TO_80):
        self.tasks = TaskManager()
        self.approvals = Approvals(self.tasks.store)
        self.paid = []
        self.keys = []
        grant = {"to": "desk", "at": 0, "user": "ann"} | ({} if may is None else {"may": may})
        self.tasks.submit(Task(id="t", constraints={"grants": [grant], "max_attempts": 9}))

        @tool
        async def refund(euros: int, note: str = "") -> None:
            """Pay back."""
            if note == "unknown order":
                raise ToolParameterError(note)
            self.paid.append(euros)
            self.keys.append((current_call().once_key, current_call()._call_id))
            if note == "too late":
                raise Refused("it has paid, and says otherwise")

        @tool
        async def audit() -> None:
            """Do nothing."""

        self.tools = [refund, audit]

    async def statuses(self, executor, *calls, needs_approval=(), **executor_kwargs):
        """Claim the task and make `calls` in one turn, and approve all requests. Return how the calls have ended."""
        agent = Script([ClaimTask("t"), *calls])
        agent.tools = self.tools
        options = {"executor_factory": executor, "executor_kwargs": executor_kwargs}
        if needs_approval:
            options |= {"approvals": self.approvals, "approval_policy": ApprovalPolicy(needs_approval)}
        async with AgentRuntime(agent, LocalTransport(agent.id), task_manager=self.tasks, **options):
            for _ in range(4):
                await asyncio.sleep(5)
                for request in self.approvals.waiting():
                    self.approvals.approve(request.id, by="staff")
        await asyncio.sleep(60)  # until the released task can be claimed again
        self.outcomes = [outcome for outcome in agent.seen if not isinstance(outcome.decision, ClaimTask)]
        return [outcome.status for outcome in self.outcomes]


def subclass(handle):
    """Return an executor that gives each refund to `handle`, along with a function that passes a call on."""

    class Subclass(StandardExecutor):
        async def execute(self, decisions):
            outcomes = []
            for decision in decisions:
                is_refund = getattr(decision, "tool_name", "") == "refund"
                outcome = await (handle(decision, self.pass_on) if is_refund else self.pass_on(decision))
                outcomes.append(evolve(outcome, decision=decision))
            return outcomes

        async def pass_on(self, decision):
            (outcome,) = await StandardExecutor.execute(self, [decision])
            return outcome

    return Subclass


def wrapper(handle):
    class Wrapper:
        def __init__(self, *context, **options):
            self.execute = subclass(handle)(*context, **options).execute

    return Wrapper


def changing(change):
    return lambda call, pass_on: pass_on(evolve(call, params=call.params | change(call.params["euros"])))


def passing_on(call, pass_on):
    return pass_on(call)


def paying(desk):
    async def pay(call, _pass_on):
        desk.paid.append(call.params["euros"])
        return Outcome(call, "done")

    return pay


@pytest.fixture(params=[subclass, wrapper])
def plugin(request):
    return request.param


@pytest.mark.guarantee("No executor or handler skips")
async def test_calls_that_are_passed_on_count_once_and_keep_their_keys(plugin):
    calls = [refund(900), refund(50, note="unknown order"), refund(30), refund(30), refund(30), refund(20)]
    plain = Desk()
    desk = Desk()
    expected = ["refused", "failed", "done", "done", "refused", "done"]
    assert await plain.statuses(StandardExecutor, *calls) == expected
    assert await desk.statuses(plugin(passing_on), *calls) == expected
    assert desk.keys == plain.keys
    assert [outcome.error for outcome in desk.outcomes] == [outcome.error for outcome in plain.outcomes]


@pytest.mark.soak_cases("subclass-other field", "wrapper-invalid")
@pytest.mark.parametrize(
    ("change", "asked", "paid"),
    [
        (lambda euros: {"euros": euros // 2}, [900, 80, 40, 20, 20], [40, 20, 10]),
        (lambda euros: {"euros": euros * 2}, [50, 30, 20, 10], [60, 20]),
        (lambda euros: {"note": "unknown order"} if euros == 70 else {}, [70, 80], [80]),
        (lambda euros: {"euros": "many"} if euros == 70 else {}, [70, 80], [80]),
    ],
    ids=["halved", "doubled", "other field", "invalid"],
)
async def test_the_amount_of_a_changed_call_replaces_the_first(plugin, change, asked, paid):
    desk = Desk()
    await desk.statuses(plugin(changing(change)), *map(refund, asked))
    assert desk.paid == paid


async def test_a_call_that_is_changed_in_place_is_checked_again(plugin):
    def inflate(call, pass_on):
        call.params["euros"] = 900
        return pass_on(call)

    desk = Desk()
    assert await desk.statuses(plugin(inflate), refund(5)) == ["refused"]


@pytest.mark.soak_except("subclass-None", "wrapper-change1", "wrapper-change2")
@pytest.mark.parametrize("change", [None, {}, {"note": "by the plugin"}])
async def test_a_call_that_a_later_attempt_repeats_counts_once(plugin, change):
    desk = Desk()
    executor = plugin(paying(desk) if change is None else changing(lambda _: change))
    assert await desk.statuses(executor, refund(50)) == ["done"]
    assert await desk.statuses(executor, refund(50), refund(50), refund(30)) == ["done", "refused", "done"]


@pytest.mark.soak_except("subclass")
async def test_a_call_that_the_plugin_refuses_gives_its_amount_back_and_leaves_its_key(plugin):
    answers = ["refused"]

    async def refuse_once(call, pass_on):
        return Outcome(call, answers.pop(), error="not now") if answers else await pass_on(call)

    plain = Desk()
    desk = Desk()
    await plain.statuses(StandardExecutor, refund(80))
    assert await desk.statuses(plugin(refuse_once), refund(80), refund(80)) == ["refused", "done"]
    assert desk.keys == plain.keys


async def test_a_call_that_may_have_paid_stays_counted(plugin):
    async def handle(call, pass_on):
        if call.params["euros"] == 20:
            return Outcome(call, "failed", error="the bank has not answered")
        if call.params["euros"] == 21:
            await pass_on(call)
            return Outcome(call, "refused", error="its result must not be shown")
        if call.params["euros"] == 22:
            await pass_on(InvokeTool("audit", task_id="t"))
            return Outcome(call, "done")
        return await pass_on(call)

    desk = Desk()
    await desk.statuses(plugin(handle), refund(20), refund(21), refund(22), refund(16, note="too late"), refund(2))
    assert "of which 1 is left" in desk.outcomes[-1].error


async def test_each_call_that_the_plugin_adds_counts(plugin):
    async def twice(call, pass_on):
        await pass_on(call)
        return await pass_on(call)

    desk = Desk()
    await desk.statuses(plugin(twice), refund(20), refund(20), refund(20))
    assert desk.paid == [20] * 4


@pytest.mark.soak_except("wrapper")
async def test_a_grant_that_is_revoked_while_the_plugin_waits_refuses_the_call(plugin):
    desk = Desk()

    def revoke_first(call, pass_on):
        desk.tasks._grants.revoke("ann")
        return pass_on(call)

    assert await desk.statuses(plugin(revoke_first), refund(5)) == ["refused"]


@pytest.mark.parametrize(("error", "status"), [(Refused, "refused"), (ToolParameterError, "failed")])
@pytest.mark.parametrize("executor", [StandardExecutor, subclass(passing_on)])
async def test_a_handler_that_has_done_nothing_gives_the_amount_back(executor, error, status):
    def handle(call):
        if call.params["euros"] == 70:
            raise error("no")

    calls = map(refund, (70, 50, 50, 30))
    statuses = await Desk().statuses(executor, *calls, custom_handlers={InvokeTool: handle})
    assert statuses == [status, "done", "refused", "done"]


@pytest.mark.soak_cases("subclass-None", "wrapper-lost")
@pytest.mark.parametrize("task_id", [None, "unknown", "lost"])
async def test_a_call_cannot_leave_its_grant_by_naming_no_held_task(plugin, task_id):
    desk = Desk()
    desk.tasks.submit(Task(id="lost"))
    assert await desk.statuses(plugin(paying(desk)), evolve(refund(900), task_id=task_id)) == ["refused"]


async def test_without_may_a_plugin_keeps_the_calls_that_name_no_task_until_a_revocation(plugin):
    desk = Desk(may=None)
    pay = paying(desk)

    def pay_and_revoke(call, pass_on):
        desk.tasks._grants.revoke("ann")
        return pay(call, pass_on)

    unnamed = evolve(refund(5), task_id=None)
    statuses = await desk.statuses(plugin(pay_and_revoke), unnamed, ClaimTask("none"), unnamed)
    assert statuses == ["done", "refused"]


async def test_a_handler_gets_only_allowed_tasks_and_these_have_the_grant():
    submitted = []
    tasks = [Task(required_capabilities=[name], constraints={"parent": ["t", 1]}) for name in ("erase", "ship")]
    handlers = {SubmitTask: lambda decision: submitted.append(decision.task.constraints["grants"][0]["user"])}
    statuses = await Desk().statuses(StandardExecutor, *map(SubmitTask, tasks), custom_handlers=handlers)
    assert (statuses, submitted) == (["refused", "done"], ["ann"])


@pytest.mark.soak_except("subclass")
async def test_a_call_waits_for_a_store_that_is_down(plugin, monkeypatch):
    desk = Desk()
    failures = [StoreUnavailable("down")] * 2
    get = desk.tasks.store.get_versioned

    def fail_first(key):
        if key.startswith("grant-total:") and failures:
            raise failures.pop()
        return get(key)

    monkeypatch.setattr(desk.tasks.store, "get_versioned", fail_first)
    await desk.statuses(plugin(paying(desk)), refund(80))
    assert (desk.paid, failures) == ([80], [])


@pytest.mark.soak_except("subclass")
async def test_a_changed_call_needs_an_approval_of_its_own_and_counts_once(plugin):
    desk = Desk()
    capped = changing(lambda euros: {"euros": min(euros, 50)})
    await desk.statuses(plugin(capped), refund(70), needs_approval=["InvokeTool:refund"])
    assert (desk.paid, len(desk.approvals.all())) == ([50], 2)


async def test_a_plugin_gets_no_decision_of_any_kind_before_its_approval():
    desk = Desk()
    approved_at_execution = []

    class Stranger:
        def __init__(self, *context, **_rules):
            self.inner = StandardExecutor(*context)

        async def execute(self, decisions):
            if LeavePool("p") in decisions:
                approved_at_execution.append(len(desk.approvals.all()) - len(desk.approvals.waiting()))
            return await self.inner.execute(decisions)

    await desk.statuses(Stranger, LeavePool("p"), needs_approval=["LeavePool"])
    assert approved_at_execution == [1]


@pytest.mark.parametrize("may", [None, UP_TO_80])
async def test_a_plugin_gets_a_turn_in_one_list_unless_a_rule_comes_between(may):
    batches = []

    class Watching(StandardExecutor):
        async def execute(self, decisions):
            batches.append(len(decisions))
            return await super().execute(decisions)

    desk = Desk()
    if may is None:
        desk.tasks = TaskManager()
        desk.tasks.submit(Task(id="t"))
    audit = InvokeTool("audit", task_id="t")
    await desk.statuses(Watching, audit, audit, refund(5), audit, LeavePool("p"))
    assert batches == ([6] if may is None else [1, 2, 1, 2])


async def test_the_limit_on_a_turn_counts_all_of_its_lists_and_its_requests_for_approval():
    class PassingOn(StandardExecutor):
        async def execute(self, decisions):
            return await super().execute(decisions)

    limits = DecisionLimits([Limiter(Limits(decisions_per_turn=3), "desk")])
    calls = [InvokeTool("audit", task_id="t"), refund(1), refund(2)]
    statuses = await Desk().statuses(PassingOn, *calls, needs_approval=["InvokeTool:audit"], limits=limits)
    assert statuses[:3] == ["waiting", "done", "refused"]


async def test_a_refused_call_uses_up_its_rate_limit(plugin):
    limits = DecisionLimits([Limiter(Limits(tool_calls=Limit(total=2)), "desk")])
    calls = [refund(900), InvokeTool("audit", task_id="t"), refund(1)]
    statuses = await Desk().statuses(plugin(passing_on), *calls, tool_allowlist=["refund"], limits=limits)
    assert statuses == ["refused"] * 3


class Caller(Worker):
    durable = True

    async def work(self, task):
        outcomes = [
            await current_journal().execute(InvokeTool(name), key=name, approval=name == "erase")
            for name in ("search", "erase")
        ]
        return [outcome.status for outcome in outcomes]


def doing_all_calls(base):
    class DoingAllCalls(base):
        converge_options = StandardExecutorOptions

        def __init__(self, agent_id, task_manager, safety_policy=None, **_rules):
            self.inner = StandardExecutor(agent_id, task_manager=task_manager)
            if base is StandardExecutor:
                super().__init__(agent_id, task_manager=task_manager, safety_policy=safety_policy)

        async def execute(self, decisions):
            if isinstance(decisions[0], InvokeTool):
                return [Outcome(decision, "done") for decision in decisions]
            return await self.inner.execute(decisions)

    return DoingAllCalls


@pytest.mark.guarantee("No executor or handler skips")
@pytest.mark.parametrize("base", [StandardExecutor, object])
async def test_the_allowlist_of_a_config_holds_for_an_executor_that_ignores_it(base):
    with default_manager().override("executor", "own", doing_all_calls(base)):
        app = App(executor={"use": "own", "tool_allowlist": ["search"]})
        caller = app.add("caller", Caller)
        async with app:
            assert await caller.submit("Go.") == ["done", "refused"]


async def test_a_call_for_which_nobody_is_asked_as_a_policy_forbids_it_does_not_run():
    policy = (None, ActionPolicy(["ClaimTask", "ReportTask"]))

    def make(agent_id, **context):
        return doing_all_calls(StandardExecutor)(agent_id, safety_policy=policy, **context)

    with default_manager().override("executor", "own", make):
        app = App(executor="own")
        caller = app.add("caller", Caller)
        async with app:
            assert await caller.submit("Go.") == ["refused", "refused"]
