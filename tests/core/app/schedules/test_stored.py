"""Schedules that a program sets while it runs, in virtual time."""

import asyncio
import time
from datetime import UTC, datetime
from unittest.mock import patch

import pytest

from converge.app import App, Limit, TaskFailed, Worker, current_call, sleep, tool
from converge.coordination.retention import Retention, Sweeper
from converge.core.errors import StoreUnavailable
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import unreadable_records

pytestmark = pytest.mark.usefixtures("converge_sandbox")
HOUR = 3_600
DAY = 24 * HOUR
MAY = {"pay": {"euros": {"total": 100}}}


class Office:
    def __init__(self, store=None, **options):
        self.app = App(store or MemoryStore())
        self.store = self.app.tasks.store
        self.runs = []
        self.times = []

        @self.app.task(**options)
        async def report(text: str) -> None:
            self.runs.append((text, current_call().user))
            self.times.append(current_call().scheduled_at)
            if text.startswith("fail"):
                raise ValueError(text)

        self.report = report

    async def in_task(self, action, **options):
        """Call `action` in a task with these options."""

        async def act() -> object:
            return action()

        return await self.app.task(act, name=f"act-{len(self.app.agents)}").options(**options).submit()


async def hours(count=1):
    """Sleep until 10 s after a full hour."""
    await asyncio.sleep(count * HOUR - time.time() % HOUR + 10)


@pytest.mark.quick
async def test_a_schedule_is_set_paused_resumed_backfilled_and_deleted():
    office = Office()
    schedule = office.report.schedule("ann")
    async with office.app:
        await hours()
        start = datetime.fromtimestamp(time.time(), UTC).isoformat()
        schedule.set("@hourly", "a", timezone="Asia/Tokyo")
        await hours(2)
        schedule.pause()
        schedule.set("@hourly", "b", timezone="Asia/Tokyo")
        await hours(2)
        assert office.report.schedules()[0].paused == "paused by the program"
        schedule.resume()
        await hours()
        assert [text for text, _ in office.runs] == ["a", "a", "b"]
        assert len(schedule.backfill(f"{start}..now")) == 2
        schedule.delete()
        schedule.delete()
        await hours(2)
    assert len(office.times) == len({*office.times}) == 5
    assert {at.isoformat()[13:] for at in office.times} == {":00:00+09:00"}
    assert office.store.list("task-schedule") == []
    with pytest.raises(LookupError, match="no schedule 'ann'"):
        schedule.pause()


async def test_virtual_time_skips_to_the_next_run():
    office = Office()
    with pytest.warns(UserWarning, match="counted from 1970"):
        office.report.schedule("ann").set(100 * DAY, "a")
    async with office.app:
        await asyncio.sleep(200 * DAY + 1)
    assert len(office.runs) == 2


@pytest.mark.parametrize(("when", "runs"), [(HOUR, 1), (2 * HOUR, 0)])
async def test_missed_times_run_once_unless_the_times_have_changed(when, runs):
    office = Office()
    schedule = office.report.options(user="ann").schedule("ann")
    schedule.set(HOUR, "a")
    await hours(5)
    schedule.set(when, "a")
    schedule.resume()
    async with office.app:
        await asyncio.sleep(5)
    assert [at.timestamp() for at in office.times] == [time.time() // HOUR * HOUR] * runs


async def test_a_time_is_skipped_while_the_last_run_has_not_started():
    office = Office()
    office.report.options(delay=1.5 * HOUR, priority=3, deadline=DAY).schedule("ann").set(HOUR, "a")
    async with office.app:
        await hours(5)
    assert (office.times[1] - office.times[0]).total_seconds() == 2 * HOUR
    assert {task.priority for task in office.app.tasks.list_tasks()} == {3}


async def test_many_are_submitted_in_batches_and_once_although_the_store_fails_in_between():
    office = Office()
    for number in range(250):
        office.report.schedule(f"{number:03}").set(HOUR, str(number))
    assert [row.name for row in office.report.schedules(after="198", limit=2)] == ["199", "200"]
    assert len(office.report.schedules()) == 250
    commit = office.store.compare_and_set_many
    batches = []

    def fail_once(writes):
        if writes and writes[0][0].startswith("task-schedule:"):
            batches.append(len(writes))
            if len(batches) == 1:
                raise StoreUnavailable("down")
        return commit(writes)

    with patch.object(office.store, "compare_and_set_many", fail_once):
        async with office.app:
            await hours()
    assert len(office.runs) == len({*office.runs}) == 250
    assert sorted(batches[1:]) == [50, 200]


@pytest.mark.parametrize(
    "damage",
    [
        lambda record: record.pop("template"),
        lambda record: record.update(when="0 * * * * Mars/Base"),
        lambda record: record["template"]["constraints"].update(max_retries="many"),
    ],
)
async def test_a_damaged_schedule_is_reported_and_holds_up_no_other(damage, caplog):
    office = Office()
    office.report.schedule("bad").set(HOUR, "bad")
    [key] = office.store.list("task-schedule:")
    damage(record := office.store.get(key))
    office.store.put(key, record)
    office.report.schedule("good").set(HOUR, "good")
    async with office.app:
        await hours()
    assert office.runs == [("good", None)]
    assert caplog.text.count(f"cannot run the schedule {key}") == 1
    assert "damaged" in office.report.schedules()[0].paused
    office.report.schedule("bad").delete()
    assert len(office.store.list("task-schedule")) == 2
    assert [*unreadable_records(office.store)] == []


async def test_a_deploy_changes_the_retries_and_limits_of_later_runs():
    before = Office(retries=5)
    before.report.schedule("ann").set(HOUR, "fail")
    after = Office(retries=1, limits=[Limit(per_second=0.01)])
    after.store.put_many({key: before.store.get(key) for key in before.store.list()})
    async with after.app:
        await hours()
        assert len(after.runs) == 1
        await asyncio.sleep(600)
    assert len(after.runs) == 2


async def test_what_cannot_be_applied_is_refused_and_stores_nothing():
    office = Office()
    for option, value in {"key": "k", "deadline": datetime.now(UTC), "detached": False, "if_busy": "stop"}.items():
        with pytest.raises(TypeError, match=option):
            office.report.options(**{option: value}).schedule("ann")
    for name in ("", "a\nb", "a" * 201):
        with pytest.raises(ValueError, match="name of a schedule"):
            office.report.schedule(name)
    with pytest.raises(ValueError, match="not a cron expression"):
        office.report.schedule("ann").set("daily", "a")
    with pytest.raises(TypeError, match="text"):
        office.report.schedule("ann").set(HOUR)
    with pytest.raises(PermissionError, match="expired"):
        office.report.options(expires=-1).schedule("ann").set(HOUR, "a")
    assert office.store.list("schedule") == []


async def test_an_agent_gets_its_session_and_options():
    class Clerk(Worker):
        async def work(self, task):
            return [task.objective, task.inputs, task.constraints["session"], task.constraints["budget"]]

    app = App()
    clerk = app.add("clerk", Clerk)
    clerk.options(session="s", budget={"requests": 2}).schedule("ann").set(HOUR, "News?", city="Rome")
    async with app:
        await hours()
        assert await clerk.handle(clerk.schedules()[0].last_task) == ["News?", {"city": "Rome"}, "s", {"requests": 2}]


async def test_a_workflow_sets_a_schedule_in_a_step_and_not_in_its_body():
    office = Office()

    @office.app.step
    async def subscribe() -> None:
        office.report.schedule("ann").set(HOUR, "a")

    @office.app.workflow
    async def sign_up() -> None:
        await subscribe()
        office.report.schedule("ann").delete()

    async with office.app:
        with pytest.raises(TaskFailed, match=r"into an @app\.step"):
            await sign_up.options(user="ann").submit()
        await hours()
    assert office.runs == [("a", "ann")]


@pytest.mark.parametrize("ending", ["expired", "revoked"])
async def test_the_end_of_its_grant_pauses_a_schedule_until_it_gets_a_new_one(ending):
    office = Office()
    schedule = office.report.schedule("ann")
    async with office.app:
        await hours()
        office.report.options(user="ann", expires=60 if ending == "expired" else DAY).schedule("ann").set(HOUR, "a")
        await asyncio.sleep(61)
        if ending == "revoked":
            office.app.tasks.revoke_grants("ann")
        Sweeper(office.store, Retention(grants_sec=0)).step()
        for _ in ("before it is due", "afterwards"):
            assert ending in office.report.schedules()[0].paused
            for way_round in (schedule.resume, lambda: schedule.backfill("now")):
                with pytest.raises(PermissionError, match=ending):
                    way_round()
            await hours()
        assert office.app.tasks.list_tasks() == []
        office.report.options(user="ann").schedule("ann").set(HOUR, "a")
        await hours()
    assert office.runs == [("a", "ann")]


@pytest.mark.parametrize("way", ["own grant", "inherited grant", "replacing", "delay", "resume"])
async def test_a_schedule_whose_grant_ends_before_its_next_run_is_stored_as_paused_with_a_warning(way, caplog):
    office = Office()
    for_ann = office.report.options(user="ann")
    async with office.app:
        await hours()
        if way == "inherited grant":
            await office.in_task(lambda: office.report.schedule("ann").set(HOUR, "a"), user="ann", expires=60)
        elif way == "delay":
            for_ann.options(expires=2 * HOUR, delay=2 * HOUR).schedule("ann").set(HOUR, "a")
        elif way == "resume":
            schedule = for_ann.options(expires=1.5 * HOUR).schedule("ann")
            schedule.set(HOUR, "a")
            schedule.pause()
            await hours()
            schedule.resume()
        else:
            if way == "replacing":
                for_ann.schedule("ann").set(HOUR, "a")
            for_ann.options(expires=60).schedule("ann").set(HOUR, "a")
    reason = "its grant will have expired before its next run"
    [summary] = office.report.schedules()
    [key] = office.store.list("task-schedule:")
    assert (summary.paused, summary.next_at, office.store.get(key)["grant_ended"]) == (reason, None, reason)
    assert caplog.text.count(f"a schedule of report is paused: {reason}") == 1
    assert len(for_ann.schedule("ann").backfill("now")) == 1, "the grant is still valid"
    for_ann.schedule("ann").set(HOUR, "a")
    assert office.report.schedules()[0].paused is None


async def test_a_listing_promises_no_run_after_the_last_that_the_grant_allows():
    office = Office()
    async with office.app:
        await hours()
        office.report.options(user="ann", expires=1.5 * HOUR).schedule("ann").set(HOUR, "a")
        assert office.report.schedules()[0].paused is None
        await hours()
    assert (len(office.runs), office.report.schedules()[0].next_at) == (1, None)


async def test_a_revocation_outlasts_retention_while_the_schedule_is_paused():
    office = Office()
    schedule = office.report.options(user="ann").schedule("ann")
    schedule.set(HOUR, "a")
    schedule.pause()
    office.app.tasks.revoke_grants("ann")
    Sweeper(office.store, Retention(grants_sec=0)).step()
    with pytest.raises(PermissionError, match="revoked"):
        schedule.resume()


@pytest.mark.parametrize("is_inherited", [False, True])
async def test_all_runs_share_one_total_however_long_they_are_apart(is_inherited):
    office = Office()
    paid = []

    @office.app.task
    async def pay(euros: int) -> None:
        paid.append(euros)

    async with office.app:
        if is_inherited:
            await office.in_task(lambda: pay.schedule("rent").set(6 * HOUR, 40), user="ann", may=MAY)
        else:
            pay.options(user="ann", may=MAY).schedule("rent").set(6 * HOUR, 40)
        Sweeper(office.store, Retention(grants_sec=60, completed_tasks_sec=60)).save()
        await hours(19)
        assert paid == [40, 40]
        pay.schedule("rent").delete()
        await hours(2)
    assert office.store.list("grant-total:") == []


async def test_runs_spend_from_the_budget_of_the_task_that_has_set_them():
    office = Office()

    @office.app.task(budget={"requests": 3})
    async def remind() -> None:
        office.report.schedule("ann").set(HOUR, "a")

    async with office.app:
        await (setter := remind.submit())
        office.store.put(f"budget:{setter.id}", {"spent": {"requests": 3}, "reserved": {}, "used_at": 1.0})
        await hours(2)
    assert office.app.tasks.get_task(office.report.schedules()[0].last_task).budgets() == {setter.id: {"requests": 3}}
    assert office.store.list("budget:")


async def test_a_user_reaches_only_their_own_schedules_and_is_erased_with_them():
    office = Office()
    report = office.report
    report.schedule("all").set(DAY, "a")
    for user in ("ann@example.org", "bob"):
        report.options(user=user).schedule(user).set(DAY, user)

    def as_bob():
        for schedule in map(report.schedule, ("all", "ann@example.org")):
            for method, args in {"set": [DAY, "b"], "backfill": ["now"], "pause": [], "delete": []}.items():
                with pytest.raises(PermissionError, match="not for the same user"):
                    getattr(schedule, method)(*args)
        with pytest.raises(ValueError, match="works for 'bob'"):
            report.options(user="ann@example.org").schedules()
        return [row.name for row in report.schedules()]

    async with office.app:
        assert await office.in_task(as_bob, user="bob") == ["bob"]
    with pytest.raises(PermissionError):
        report.schedule("bob").set(DAY, "without a grant")
    office.app.tasks.forget_user("ann@example.org")
    assert [row.name for row in report.schedules()] == ["all", "bob"]
    assert "ann@" not in repr([office.store.get(key) for key in office.store.list()])


async def test_a_models_tool_sets_a_schedule_whose_runs_log_no_hidden_input(caplog):
    office = Office()

    @tool
    async def remind(text: str) -> str:
        """Remind the user each hour."""
        office.report.schedule("hourly").set(HOUR, text)
        return "set"

    model = ScriptedProvider([Reply("", (ToolCall("1", "remind", {}),)), "Done."])
    desk = office.app.add("desk", LLMAgent, model, tools=[remind], hidden=["text"])
    async with office.app:
        await desk.options(user="ann").ask("Remind me", text="fail-secret")
        await hours()
    assert office.runs == [("fail-secret", "ann")]
    assert "ValueError" in caplog.text
    assert "fail-secret" not in caplog.text + repr(office.report.schedules())


@pytest.mark.parametrize(("if_busy", "expected"), [("wait", [0, 1]), ("join", [0, 3]), ("replace", [0, 2])])
async def test_if_busy_decides_which_time_follows_a_slow_run(if_busy, expected):
    app = App()
    began = []

    @app.workflow
    async def sync() -> None:
        if (at := current_call().scheduled_at.timestamp()) not in began:
            began.append(at)
        await sleep("slow", 2.5 * HOUR)

    schedule = sync.options(session="ann", if_busy=if_busy).schedule("ann")
    schedule.set(HOUR)
    async with app:
        await hours(4)
    assert [(at - began[0]) / HOUR for at in began] == expected
    task_ids = schedule.backfill("1999-01-01T01:00..1999-01-01T03:00")
    assert [task.state.value for task in app.tasks.get_tasks({*task_ids})] == ["pending"] * 3


async def test_a_schedule_that_a_compensation_sets_can_be_revoked():
    office = Office()

    @office.app.step
    async def chase() -> None:
        office.report.schedule("ann").set(HOUR, "a")

    @office.app.step(compensate=chase)
    async def book() -> None:
        raise ValueError("full")

    @office.app.workflow
    async def trip() -> None:
        await book()

    async with office.app:
        with pytest.raises(TaskFailed):
            await trip.options(user="ann").submit()
        await asyncio.sleep(10)
    office.app.tasks.revoke_grants("ann")
    assert office.report.schedules()[0].paused == "its grant has been revoked"
