"""A schedule of either kind that a task holds up: it skips times, logs that, and becomes a need. In virtual time."""

import asyncio
import re
import time

import pytest

from converge.app import App, receive
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import StoredSchedules, StoreView, TaskSubmitter
from converge.ops import Operator

pytestmark = pytest.mark.usefixtures("converge_sandbox")
MINUTE = 60
HOUR = 3_600
NAME = "ann@example.org"


class Shop:
    """An app whose function `sync` hangs until `may_end` is set."""

    def __init__(self):
        self.app = App(MemoryStore())
        self.may_end = asyncio.Event()

        async def sync() -> None:
            await self.may_end.wait()

        self.function = sync

    def schedule(self, kind):
        """Have `sync` run each minute: in code, or by a stored schedule with `kind` as its `if_busy`."""
        if kind == "in code":
            return self.app.every(MINUTE, concurrency=1)(self.function)
        sync = self.app.task(self.function)
        sync.options(session="s", if_busy=kind).schedule(NAME).set(MINUTE)
        return sync

    def late(self):
        return [need for need in StoreView(self.app.tasks.store).needs() if need.kind == "schedule"]


async def minutes(count=1):
    """Sleep until 20 s after a full minute."""
    await asyncio.sleep(count * MINUTE - time.time() % MINUTE + 20)


def missed(app):
    return [need for need in StoreView(app.tasks.store).needs() if need.id.startswith("missed ")]


def skips(caplog):
    return [message for message in caplog.messages if " skips " in message]


@pytest.mark.soak_except("in code")
@pytest.mark.parametrize("kind", ["in code", "wait", "join", "replace"])
async def test_behind_a_hung_run_nothing_piles_up_and_the_schedule_is_a_need_until_the_run_ends(kind):
    shop = Shop()
    shop.schedule(kind)
    async with shop.app:
        await minutes(3)
        assert shop.late() == []
        await minutes(5)
        [need] = shop.late()
        assert "sync" in need.text
        assert "has not ended" in need.text
        assert NAME not in repr(need)
        assert sum(not task.state.is_final for task in shop.app.tasks.list_tasks()) <= 2
        shop.may_end.set()
        await minutes()
        assert shop.late() == []


@pytest.mark.parametrize("kind", ["wait", "join", "replace"])
async def test_a_hung_task_that_was_submitted_by_hand_makes_the_schedule_of_its_session_late(kind, caplog):
    shop = Shop()
    sync = shop.schedule(kind)
    async with shop.app:
        sync.options(session="s").submit()
        await minutes(6)
        assert len(shop.late()) == 1
        assert len(skips(caplog)) == (kind != "replace")
        shop.may_end.set()


@pytest.mark.parametrize("paused", ["schedule", "function"])
async def test_what_somebody_has_paused_is_not_late(paused):
    shop = Shop()
    sync = shop.schedule("join")
    if paused == "function":
        Operator(shop.app.tasks.store).pause(name="sync")
    async with shop.app:
        await minutes()
        if paused == "schedule":
            sync.schedule(NAME).pause()
        await minutes(6)
        assert shop.late() == []
        shop.may_end.set()


async def test_a_late_schedule_is_found_among_many_that_are_on_time():
    shop = Shop()
    sync = shop.app.task(shop.function)
    for number in range(250):
        sync.schedule(f"{number:03}").set("0 0 29 2 *")
    sync.options(session="s", if_busy="join").schedule(NAME).set(MINUTE)
    async with shop.app:
        await minutes(6)
        assert len(shop.late()) == 1
        shop.may_end.set()


@pytest.mark.soak_except("in code")
@pytest.mark.parametrize("kind", ["in code", "wait", "join"])
async def test_skipped_times_are_logged_once_an_hour_with_their_count(kind, caplog):
    shop = Shop()
    shop.schedule(kind)
    async with shop.app:
        await minutes(70)
        task_ids = [task.id for task in shop.app.tasks.list_tasks()]
        shop.may_end.set()
    first, second = skips(caplog)
    assert first.startswith("a schedule of sync skips ")
    assert any(f"`converge why {task_id}`" in first for task_id in task_ids)
    assert second.endswith(("(59 more skipped since the last warning)", "(60 more skipped since the last warning)"))
    assert NAME not in first


async def test_many_schedules_of_a_function_share_one_warning(caplog):
    shop = Shop()
    sync = shop.app.task(shop.function)
    for name in "abc":
        sync.options(session=name, if_busy="join").schedule(name).set(MINUTE)
    async with shop.app:
        await minutes(3)
        shop.may_end.set()
    assert len(skips(caplog)) == 1


@pytest.mark.parametrize("is_stored", [pytest.param(False, marks=pytest.mark.soak), True])
async def test_a_time_is_skipped_while_the_last_run_waits_for_a_retry(is_stored):
    app = App()

    async def sync() -> None:
        raise ConnectionError

    if is_stored:
        app.task(sync, retries=1, backoff=HOUR).schedule(NAME).set(MINUTE)
    else:
        app.every(MINUTE, retries=1, backoff=HOUR)(sync)
    async with app:
        await minutes(5)
        assert len(app.tasks.list_tasks()) == 1


@pytest.mark.parametrize(("is_stored", "runs", "needs"), [(False, 1, 1), (True, 3, 0)])
async def test_a_workflow_that_waits_for_an_event_holds_up_only_a_schedule_in_code(is_stored, runs, needs):
    app = App()

    async def ask() -> None:
        await receive("reply")

    await minutes()
    if is_stored:
        app.workflow(ask).schedule(NAME).set(MINUTE)
    else:
        app.every(MINUTE, durable=True)(ask)
    async with app:
        await minutes(3)
        assert (len(app.tasks.list_tasks()), len(missed(app))) == (runs, needs)


@pytest.mark.parametrize("is_stored", [False, True])
async def test_a_time_that_was_skipped_for_a_parked_workflow_is_a_need_until_it_is_dismissed(is_stored):
    app = App()

    async def ask() -> None:
        await receive("reply")

    await minutes()
    if is_stored:
        app.workflow(ask).options(session="s", if_busy="join").schedule(NAME).set(MINUTE)
    else:
        app.every(MINUTE, durable=True)(ask)
    async with app:
        await minutes(2)
        [task] = app.tasks.list_tasks()
        view = StoreView(app.tasks.store)
        assert re.search(r"`converge schedules dismiss --through \S+ ask`", view.sentence(view.task(task.id)))
        app.tasks.cancel_task(task.id)
        await minutes()
        [need] = missed(app)
        assert re.search(r"`converge schedules dismiss --through \S+ ask`", need.text)
        assert NAME not in repr(need)
        assert StoredSchedules(app.tasks).dismiss_missed("ask")
        assert missed(app) == []


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize(
    ("when", "hours", "needs"), [(HOUR, 1, 0), (HOUR, 2, 1), ("@hourly", 3, 1), ("*/30 * * * *", 3, 0), (MINUTE, 3, 0)]
)
async def test_the_times_that_a_rare_schedule_misses_in_an_outage_are_a_need(is_stored, when, hours, needs):
    shop = Shop()
    shop.may_end.set()
    await asyncio.sleep(HOUR - time.time() % HOUR + 10)
    if is_stored:
        shop.app.task(shop.function).schedule(NAME).set(when)
    else:
        shop.app.every(when)(shop.function)
    for pause in (hours * HOUR, 0):
        async with shop.app:
            await asyncio.sleep(5)
        await asyncio.sleep(pause)
    assert len(missed(shop.app)) == needs


async def test_the_need_for_missed_times_ends_when_each_has_a_task():
    shop = Shop()
    shop.may_end.set()
    await asyncio.sleep(HOUR - time.time() % HOUR + 10)
    shop.app.every("@hourly", timezone="Asia/Tokyo")(shop.function)
    for pause in (4 * HOUR, 0):
        async with shop.app:
            await asyncio.sleep(5)
        await asyncio.sleep(pause)

    def named_times():
        [need] = missed(shop.app)
        return re.search(r"`converge submit --at (\S+) sync`", need.text)[1]

    async with shop.app:
        submitter = TaskSubmitter(shop.app.tasks)
        assert [*submitter.submit_at("sync", named_times().partition("..")[0]).values()] == [True]
        assert [*submitter.submit_at("sync", named_times()).values()] == [True, True]
        assert missed(shop.app) == []
