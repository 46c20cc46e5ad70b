"""Functions, steps and questions that work for a user, within a grant. Time is virtual."""

import asyncio
import enum
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest

from converge.app import AnswerFailed, App, Member, TaskFailed, current_call, receive, sleep, tool
from converge.coordination._grants import Asker
from converge.coordination.approvals import Approvals
from converge.coordination.errors import TaskConflict
from converge.coordination.retention import Sweeper
from converge.coordination.task_manager import TaskManager
from converge.core._grants.chain import Grants, Use
from converge.core.agent import Agent
from converge.core.decisions import ClaimTask, InvokeTool, ReportTask, SubmitTask
from converge.core.errors import ForeignRecord, StoreUnavailable
from converge.core.task import Task

DAY = 86_400


@pytest.fixture
def app(converge_sandbox):
    return App()


async def outcome(awaitable):
    try:
        return await awaitable
    except TaskFailed as failed:
        return failed.reason
    except AnswerFailed as failed:
        return str(failed)


def refusals(app, task_id):
    return [refusal.name for refusal in app.tasks._grants.refusals(task_id)]


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclass
class Order:
    customer: str
    euros: Decimal


class TestOptions:
    @pytest.mark.parametrize(
        ("options", "text"),
        [
            ({"user": None}, "user cannot be None"),
            ({"may": None}, "may cannot be None"),
            ({"expires": None}, "expires cannot be None"),
            ({"user": ""}, "the user"),
            ({"user": 7}, "the user"),
            ({"may": "refund"}, "a list of names or a dict"),
            ({"may": [len]}, "names as text"),
            ({"may": {"refund": True}}, "needs a dict of limits"),
            ({"may": {"refund": {"customer": None}}}, "customer in refund is None"),
            ({"may": {"refund": {"euros": {}}}}, "is empty"),
            ({"may": {"refund": {"euros": {"maxx": 5}}}}, "Did you mean 'max'"),
            ({"may": {"refund": {"order": {"customer": "ann"}}}}, "dots in its name"),
            ({"may": {"refund": {"euros": {"max": float("nan")}}}}, "finite number"),
            ({"may": {"refund": {"euros": {"max": True}}}}, "finite number"),
            ({"may": {"refund": {"euros": {"min": 9, "max": 5}}}}, "allows nothing"),
            ({"may": {"refund": {"euros": {"min": -9, "total": 5}}}}, "negative"),
            ({"may": {"refund": {"euros": {"max": 5, "per": 60}}}}, "needs a total"),
            ({"may": {"refund": {"order.": 5}}}, "not the name of an argument"),
            ({"expires": 1_800_000_000}, "give a datetime"),
            ({"expires": datetime(2030, 1, 1)}, "time zone"),  # noqa: DTZ001  # the mistake
        ],
    )
    def test_a_mistake_is_refused_where_it_is_made(self, options, text):
        app = App()

        async def work() -> None: ...
        async def answer() -> None: ...

        for target in (app.task(work), app.agent(answer), app.add("member", Member)):
            with pytest.raises((TypeError, ValueError), match=f"{target.name}: .*{text}"):
                target.options(**options)

    async def test_a_period_needs_a_user(self, app):
        @app.task
        async def work() -> None: ...

        async with app:
            with pytest.raises(ValueError, match="per counts for a user"):
                await work.options(may={"work": {"euros": {"total": 5, "per": 60}}}).submit()

    async def test_a_later_change_of_the_dict_changes_no_grant(self, app):
        @app.task
        async def pay(euros: int) -> int:
            return euros

        may = {"pay": {"euros": {"max": 5}}}
        limited = pay.options(may=may)
        may["pay"].clear()
        async with app:
            assert "from 0 to 5" in await outcome(limited.submit(6))


@pytest.mark.soak_except(
    "task-equal",
    "task-max",
    "task-enum",
    "task-field",
    "step-choice",
    "step-text",
    "step-bool",
    "step-1 for True",
    "step-list",
    "step-decimal",
    "question-min",
)
@pytest.mark.parametrize(
    ("limits", "allowed", "refused"),
    [
        ({"euros": 5}, [{"euros": 5.0}], [{"euros": 5.01}, {}]),
        ({"euros": [5, 10]}, [{"euros": 10}], [{"euros": 7}]),
        ({"euros": {"max": 50}}, [{"euros": 0}, {"euros": 50}], [{"euros": -1}, {"euros": float("nan")}]),
        ({"euros": {"min": -5}}, [{"euros": -5}, {"euros": 1e9}], [{"euros": -6}, {"euros": float("inf")}]),
        ({"name": "1"}, [{"name": "1"}], [{"name": "1.0"}, {"name": "01"}]),
        ({"flag": False}, [{"flag": False}], [{"flag": True}, {}]),
        ({"flag": 1}, [], [{"flag": True}]),
        ({"colour": Colour.RED}, [{"colour": Colour.RED}], [{"colour": Colour.BLUE}]),
        ({"to": ["a", "b"]}, [{"to": ["b"]}, {"to": ["a", "b"]}], [{"to": ["a", "c"]}, {"to": []}]),
        ({"order.customer": "ann"}, [{"order": Order("ann", Decimal(1))}], [{"order": Order("bob", Decimal(1))}, {}]),
        (
            {"order.euros": {"max": Decimal("0.30")}},
            [{"order": Order("ann", Decimal("0.3"))}],
            [{"order": Order("ann", Decimal("0.300000000000000000000000000001"))}],
        ),
    ],
    ids=["equal", "choice", "max", "min", "text", "bool", "1 for True", "enum", "list", "field", "decimal"],
)
@pytest.mark.parametrize("kind", ["task", "step", "question"])
async def test_a_limit_holds_for_the_values_that_the_function_gets(app, kind, limits, allowed, refused):
    async def act(
        euros: float = 5,
        name: str = "",
        flag: bool = False,
        colour: Colour | None = None,
        to: list[str] | None = None,
        order: Order | None = None,
    ) -> str:
        return "done"

    made = {"task": app.task, "step": app.step, "question": app.agent}[kind](act)
    call = made if kind == "step" else getattr(made, "submit" if kind == "task" else "ask")

    @app.workflow
    async def try_all() -> list[str]:
        return [await outcome(call(**arguments)) for arguments in allowed + refused]

    async with app:
        results = await try_all.options(may={"act": limits}).submit()
    assert results[: len(allowed)] == ["done"] * len(allowed)
    assert all("has a limit on" in result for result in results[len(allowed) :])


class TestUsers:
    @pytest.mark.quick
    async def test_all_that_a_task_leads_to_knows_the_user(self, app):
        @app.step
        async def step() -> str | None:
            return current_call().user

        @app.task
        async def leaf() -> str | None:
            return current_call().user

        @app.agent
        async def clerk() -> list[str | None]:
            return [current_call().user, await leaf.submit()]

        class Voter(Member):
            async def vote(self, question, options):
                return await leaf.submit()

        board = app.pool("board", governance="democratic")
        board.add(app.add("voter", Voter))

        @app.workflow
        async def first() -> list[str | None]:
            return [await step(), await leaf.submit(), *await clerk.ask(), await board.vote("Who?", ["ann", "bob"])]

        async with app:
            both = await asyncio.gather(first.options(user="ann").submit(), first.options(user="bob").submit())
            assert both == [["ann"] * 5, ["bob"] * 5]
            assert await clerk.options(user="cy").ask() == ["cy", "cy"]
            assert await leaf.submit() is None

    async def test_no_call_can_name_another_user(self, app):
        @app.task
        async def leaf() -> None: ...

        @app.agent
        async def clerk(**more: object) -> None: ...

        @app.task
        async def as_ann() -> None:
            await leaf.options(user="ann").submit()
            with pytest.raises(ValueError, match="works for 'ann'"):
                leaf.options(user="bob").submit()
            with pytest.raises(ValueError, match="works for 'ann'"):
                await clerk.options(user="bob").ask()
            with pytest.raises(TypeError, match="reserved"):
                await clerk.ask(**{"$grants": [[{"to": "clerk", "at": 0, "user": "bob"}], "key"]})

        async with app:
            await as_ann.options(user="ann").submit()

    @pytest.mark.parametrize("other", [{"user": "bob"}, {}])
    async def test_a_key_serves_one_user(self, app, other):
        @app.task
        async def statement() -> str | None:
            return current_call().user

        async with app:
            first = statement.options(user="ann", key="may").submit()
            assert await first == "ann"
            assert statement.options(user="ann", key="may", expires=60).submit().id == first.id
            with pytest.raises(TaskConflict, match="not for the same user"):
                await statement.options(key="may", **other).submit()

    async def test_a_retry_does_not_take_one_user_s_result_for_another(self, app):
        users = [["ann", "bob"], ["bob"]]

        @app.task
        async def statement() -> str | None:
            return current_call().user

        @app.task
        async def monthly() -> list[str | None]:
            results = [await statement.options(user=user).submit() for user in users.pop(0)]
            assert not users, "the first run fails"
            return results

        async with app:
            first = monthly.submit()
            await outcome(first)
            assert await monthly.handle(app.tasks.requeue(first.id)) == ["bob"]

    async def test_a_begun_subtask_stays_as_it_is_when_a_deploy_adds_a_user(self, app):
        options, seen = {}, []

        @app.task
        async def leaf(number: int) -> None:
            seen.append((number, current_call().user))

        @app.workflow
        async def parent() -> None:
            await leaf.options(**options).submit(1)
            await receive("go")
            await leaf.options(**options).submit(2)

        async with app:
            handle = parent.submit()
            await asyncio.sleep(600)
            options["user"] = "ann"
            await handle.send("go")
            await handle
        assert seen == [(1, None), (2, "ann")]

    def test_a_task_cannot_be_stored_for_two_users(self):
        grants = [{"to": "work", "at": 0, "user": user} for user in ("ann", "bob")]
        with pytest.raises(ValueError, match="more than one user"):
            TaskManager().submit(Task(constraints={"grants": grants}))


async def test_a_model_may_choose_only_what_each_grant_lists(app):
    @app.task
    async def leaf() -> list[str]:
        return [name for name in ("look", "pay", "mail") if current_call().rights.lists(name)]

    @app.task
    async def hand_over() -> list[str]:
        return await leaf.options(may=["look", "pay"]).submit()

    async with app:
        assert await hand_over.options(may=["look", "mail"]).submit() == ["look"]


class TestTotals:
    @pytest.fixture
    def pay(self, app):
        @app.task
        async def pay(euros: float) -> float:
            return euros

        return pay

    async def test_decimal_fractions_add_up_exactly(self, app, pay):
        @app.task
        async def spend() -> list[object]:
            return [await outcome(pay.submit(euros)) for euros in (0.1, 0.2, 0.01)]

        async with app:
            *paid, refused = await spend.options(may={"pay": {"euros": {"total": 0.3}}}).submit()
        assert paid == [0.1, 0.2]
        assert refused == "the grant of this task limits euros in pay to a total of 0.3, of which 0.0 is left"

    async def test_a_call_that_one_total_refuses_uses_up_no_other(self, app, pay):
        @app.task
        async def spend() -> list[object]:
            narrow = pay.options(may={"pay": {"euros": {"total": 10}}})
            return [await outcome(narrow.submit(60)), await outcome(pay.submit(100))]

        async with app:
            refused, paid = await spend.options(may={"pay": {"euros": {"total": 100}}}).submit()
        assert "total of 10," in refused
        assert paid == 100

    @pytest.mark.quick
    async def test_a_period_counts_for_the_user_across_tasks(self, app, pay):
        def pay_for(user, euros):
            may = {"pay": {"euros": {"total": 100, "per": timedelta(days=1)}}}
            return outcome(pay.options(user=user, may=may).submit(euros))

        async with app:
            assert await pay_for("ann", 70) == 70
            await asyncio.sleep(DAY / 2)
            assert "of which 30.0 is left" in await pay_for("ann", 40)
            assert await pay_for("bob", 40) == 40
            assert await pay_for("ann", 30) == 30
            await asyncio.sleep(DAY / 2 + 1)
            assert await pay_for("ann", 70) == 70
            assert "is left" in await pay_for("ann", 1)

    @pytest.mark.parametrize(("outer", "inner"), [(10, 100), (100, 10)])
    async def test_the_lower_of_two_totals_for_one_period_decides(self, app, pay, outer, inner):
        def daily(total):
            return {"pay": {"euros": {"total": total, "per": DAY}}}

        @app.task
        async def spend() -> object:
            return await outcome(pay.options(may=daily(inner)).submit(60))

        async with app:
            refused = await spend.options(user="ann", may=daily(outer)).submit()
        assert refused == "the grant of this task limits euros in pay to a total of 10, of which 10 is left"

    async def test_each_argument_has_its_own_total(self, app):
        @app.step
        async def reward(euros: int, points: int) -> str:
            return "given"

        @app.workflow
        async def spend() -> list[str]:
            return [await outcome(reward(euros, points)) for euros, points in [(70, 60), (40, 1), (1, 50), (30, 40)]]

        may = {"reward": {"euros": {"total": 100}, "points": {"total": 100}}}
        async with app:
            first, over_euros, over_points, rest = await spend.options(may=may).submit()
        assert first == rest == "given"
        assert "euros in reward to a total of 100, of which 30 is left" in over_euros
        assert "points in reward to a total of 100, of which 40 is left" in over_points

    def test_a_repeat_counts_again_only_with_another_amount(self):
        ledger = TaskManager()._grants
        grants = Grants.of([{"to": "spend", "at": 0, "may": {"pay": {"euros": {"total": 100}}}, "account": "a"}])

        def refusal_of(euros):
            return ledger.admit(grants, Use("pay", {"euros": euros}, is_chosen=True), Asker(None, "one key"))

        assert [refusal_of(70), refusal_of(70)] == [None, None]
        assert refusal_of(80) == "the grant of this task limits euros in pay to a total of 100, of which 30 is left"

    async def test_a_retry_that_starts_over_gets_no_new_total(self, app, pay):
        @app.task
        async def spend() -> None:
            await pay.submit(70)
            raise KeyError("after the payment")

        async with app:
            first = spend.options(may={"pay": {"euros": {"total": 100}}}).submit()
            await outcome(first)
            assert "is left" in await outcome(spend.handle(app.tasks.requeue(first.id, fresh=True)))

    @pytest.mark.slow
    def test_a_crash_anywhere_counts_each_call_once(self, converge_sandbox, app):
        paid = {}

        async def note(euros: int) -> None:
            paid[current_call().once_key] = euros

        step, task, clerk = app.step(note), app.task(name="wire")(note), app.agent(note)

        @app.workflow
        async def spend() -> None:
            for call in [step, task.submit, clerk.ask] * 3:
                await outcome(call(10))

        async def scenario():
            paid.clear()
            async with app:
                await spend.options(may={"note": {"euros": {"total": 40}}, "wire": {"euros": {"total": 20}}}).submit()
            assert sum(paid.values()) == 60

        converge_sandbox.crash_at_every_step(scenario)


class TestEndings:
    @pytest.mark.parametrize("ending", ["revoked", "expired"])
    async def test_nothing_begins_afterwards_but_a_compensation_and_its_subtasks(self, app, ending):
        ran = []

        @app.task
        async def mail(text: str) -> None:
            ran.append((text, current_call().user))

        @app.step
        async def release(seats: int) -> None:
            await mail.submit("released")

        @app.step(compensate=release)
        async def reserve(seats: int) -> None:
            ran.append(("reserved", current_call().user))

        @app.workflow
        async def book() -> None:
            await reserve(3)
            await sleep("thinking", 100)
            await outcome(mail.submit("confirmed"))
            await reserve(4)

        async with app:
            may = {"release": {"seats": {"max": 1}}}
            handle = book.options(user="ann", may=may, expires=50 if ending == "expired" else DAY).submit()
            await asyncio.sleep(10)
            if ending == "revoked":
                app.tasks.revoke_grants("ann")
            assert (await outcome(handle)).endswith(ending)
            await asyncio.sleep(60)
            assert refusals(app, handle.id) == ["reserve"]
        assert ran[0] == ("reserved", "ann")
        assert set(ran[1:]) == {("released", "ann")}

    async def test_a_grant_that_a_compensation_gives_expires(self, app):
        results = []

        @app.task
        async def mail() -> str:
            return "sent"

        @app.step
        async def release() -> None:
            results.append(await outcome(mail.options(expires=10, delay=60).submit()))

        @app.step(compensate=release)
        async def reserve() -> None: ...

        @app.workflow
        async def book() -> None:
            await reserve()
            raise KeyError("after the reservation")

        async with app:
            await outcome(book.options(user="ann").submit())
            await asyncio.sleep(600)
        assert results == ["the grant of this task has expired"]

    @pytest.mark.parametrize("revoked_at", [[1000.0], [1010.0, 990.0]], ids=["same instant", "then a slow clock"])
    def test_a_revocation_ends_all_that_was_given_until_then(self, revoked_at, monkeypatch):
        tasks = TaskManager()
        task = Task(constraints={"grants": [{"to": "work", "at": 1000.0, "user": "ann"}]})
        for now in revoked_at:
            monkeypatch.setattr(time, "time", lambda now=now: now)
            tasks.revoke_grants("ann")
        assert tasks.why_grant_ended(task) == "the grant of this task has been revoked"

    async def test_a_workflow_that_has_not_begun_does_not_begin(self, app):
        @app.workflow
        async def later() -> str:
            return "ran"

        async with app:
            revoked = later.options(user="ann", delay=60).submit()
            expired = later.options(expires=datetime.fromtimestamp(time.time() + 30, UTC), delay=60).submit()
            await asyncio.sleep(1)
            app.tasks.revoke_grants("ann")
            await asyncio.sleep(1)
            assert await later.options(user="ann").submit() == "ran"
            assert "revoked" in await outcome(revoked)
            assert "expired" in await outcome(expired)

    async def test_a_person_is_asked_only_for_what_the_grant_allows_and_cannot_lift_it(self, app):
        @app.step(approval=True)
        async def pay(euros: int) -> int:
            return euros

        @app.workflow
        async def spend() -> list[object]:
            return [await outcome(pay(euros)) for euros in (900, 40, 40, 10, 10)]

        async with app:
            approvals, asked = Approvals(app.tasks.store), []
            handle = spend.options(user="ann", may={"pay": {"euros": {"max": 50, "total": 70}}}).submit()
            for is_last in (False, True):
                await asyncio.sleep(600)
                (request,) = approvals.waiting()
                asked.append(request.decision["params"])
                if is_last:
                    app.tasks.revoke_grants("ann")
                approvals.approve(request.id, by="carol")
            too_much, paid, over_total, after_approval, after_revocation = await handle
        assert asked == [{"euros": 40}, {"euros": 10}]
        assert "from 0 to 50" in too_much
        assert paid == 40
        assert "30 is left" in over_total
        assert "revoked" in after_approval
        assert "revoked" in after_revocation

    async def test_a_check_waits_for_a_store_that_is_down(self, app, monkeypatch):
        @app.task
        async def work() -> str:
            return "ran"

        async with app:
            store, failures = app.tasks.store, [StoreUnavailable("down")] * 3
            get = store.get

            def fail_first(key):
                if key.startswith("grant-") and failures:
                    raise failures.pop()
                return get(key)

            monkeypatch.setattr(store, "get", fail_first)
            assert await work.options(user="ann").submit() == "ran"
        assert not failures


class TestRecords:
    def sweep(self, app):
        sweeper = Sweeper(app.tasks.store)
        sweeper._take_lease = lambda: True
        while sweeper.step():
            pass
        return sorted(key.partition(":")[0] for key in app.tasks.store.list("grant-"))

    async def test_retention_neither_revives_a_grant_nor_refills_a_total(self, app):
        @app.step
        async def pay(euros: int) -> int:
            return euros

        @app.workflow
        async def yearly() -> list[object]:
            results = [await outcome(pay(70)), await outcome(pay(71))]
            await receive("next year")
            return [*results, await outcome(pay(70))]

        may = {"pay": {"euros": {"total": 100}}}
        async with app:
            handles = [yearly.options(user=user, may=may).submit() for user in ("ann", "bob")]
            await asyncio.sleep(60)
            app.tasks.revoke_grants("bob")
        await asyncio.sleep(40 * DAY)
        async with app:
            assert self.sweep(app) == ["grant-refusals"] * 2 + ["grant-revoked"] + ["grant-total"] * 2
            for handle in handles:
                await handle.send("next year")
            assert "30 is left" in (await handles[0])[-1]
            assert "revoked" in (await handles[1])[-1]
        await asyncio.sleep(40 * DAY)
        assert self.sweep(app) == []
        assert app.tasks.store.list("find:") == []

    async def test_retention_keeps_a_total_for_its_whole_period(self, app):
        @app.task
        async def pay(euros: int) -> int:
            return euros

        yearly = pay.options(user="ann", may={"pay": {"euros": {"total": 100, "per": 365 * DAY}}})
        async with app:
            assert await yearly.submit(70) == 70
        await asyncio.sleep(40 * DAY)
        async with app:
            assert self.sweep(app) == ["grant-total"]
            assert "30 is left" in await outcome(yearly.submit(70))

    @pytest.mark.parametrize(
        "damage",
        ["ann", [], [{"to": "work"}], [{"to": "work", "at": 0, "may": {"pay": 5}}], [{"to": "w", "at": 0, "x": 1}]],
    )
    def test_a_task_whose_grant_cannot_be_read_is_neither_stored_nor_run(self, damage):
        tasks = TaskManager()
        with pytest.raises(ValueError, match="constraint grants is invalid"):
            tasks.submit(Task("new", constraints={"grants": damage}))
        tasks.submit(Task("old"))
        tasks.store.put("task:old", tasks.store.get("task:old") | {"constraints": {"grants": damage}})
        with pytest.raises(ForeignRecord):
            TaskManager(tasks.store).claim("worker", "old")


class TestDecisions:
    """An agent with a `decide` of its own, which holds a task with a grant."""

    def decided(self, app, make_decisions, **added):
        ran, results = [], []

        @tool
        async def pay(euros: int) -> None:
            """Pay."""
            ran.append(("pay", current_call().user, euros))

        @app.task
        async def wire() -> None:
            ran.append(("wire", current_call().user))

        class Clerk(Agent):
            tools = (pay,)
            has_decided = False

            def decide(self, messages, tasks):
                results.extend(
                    each.error for each in self.outcomes if isinstance(each.decision, InvokeTool | SubmitTask)
                )
                if not tasks or tasks[0].assigned_to is None:
                    return [ClaimTask(task.id) for task in tasks]
                if self.has_decided:
                    return [ReportTask(tasks[0].id, None)]
                self.has_decided = True
                return make_decisions(tasks[0])

        clerk = app.add("clerk", Clerk, **added)

        async def main():
            await clerk.options(user="ann", may={"pay": {"euros": {"max": 50}}, "wire": {}}).submit("work")
            await asyncio.sleep(1)

        app.run(main())
        return ran, results

    def test_each_decision_names_its_task_and_obeys_the_grant(self, app):
        def subtask(task, name):
            constraints = {"parent": [task.id, task.attempt], "detached": True}
            return SubmitTask(Task(required_capabilities=[name], constraints=constraints))

        ran, errors = self.decided(
            app,
            lambda task: [
                InvokeTool("pay", {"euros": 5}, task_id=task.id),
                subtask(task, "wire"),
                InvokeTool("pay", {"euros": 900}, task_id=task.id),
                subtask(task, "other"),
                InvokeTool("pay", {"euros": 6}),
                SubmitTask(Task(required_capabilities=["wire"])),
            ],
        )
        assert ran == [("pay", "ann", 5), ("wire", "ann")]
        assert errors[:2] == [None, None]
        for error, text in zip(errors[2:], ["0 to 50", "not allow other", "task_id=task.id", '"parent"'], strict=True):
            assert text in error

    def test_nobody_is_asked_to_approve_a_forbidden_call(self, app):
        ran, errors = self.decided(
            app,
            lambda task: [InvokeTool("pay", {"euros": 900}, task_id=task.id)],
            approvals={"needed_for": ["InvokeTool:pay"]},
        )
        assert not ran
        assert "0 to 50" in errors[0]


async def test_a_program_can_ask_why_the_grant_of_a_task_has_ended():
    app = App()

    @app.task
    async def look() -> None: ...

    async with app:
        handles = [look.options(user="ann").submit(), look.options(user="bob").submit(), look.submit()]
        for handle in handles:
            await handle
        app.tasks.revoke_grants("ann")
        reasons = [app.tasks.why_grant_ended(app.tasks.get_task(handle.id)) for handle in handles]
    assert reasons == ["the grant of this task has been revoked", None, None]
