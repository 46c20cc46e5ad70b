"""Finding the task that costs most or runs longest, the slow tool, and the schedule that has stopped."""

import asyncio
import re
import time

import pytest

from converge.app import TaskFailed, sleep
from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.dashboard._pages import Pages
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import Activity, StoreView, unreadable_records
from converge.inspection._costs import costliest_open_task
from converge.runtime._deaths import Deaths, earlier_deaths
from tests.dashboard.browser import CHROMIUM, chromium, wait_until
from tests.dashboard.lab import Lab
from tests.dashboard.reading import text_of
from tests.dashboard.scene import KEY, serving

HOUR = 3_600


@pytest.fixture
def lab(converge_sandbox):
    return Lab()


def shown(lab, page, **query):
    return text_of(Pages(lab.store).render(page, query))


def listed(lab, **query):
    return re.findall(r'-task" data-key="([^"]+)"', Pages(lab.store).render("tasks", query))


def tools_of(lab):
    view = StoreView(lab.store)
    rows = Activity(view).tools(view.tasks())
    return {row["name"]: (row["calls"], row["failures"], round(row["p95_sec"] or 0)) for row in rows}


async def test_a_runaway_is_on_top_while_it_runs_and_a_sleeper_is_not():
    lab = Lab()  # searches have threads, to which virtual time does not apply

    @lab.app.workflow
    async def survey() -> None:
        await lab.desk.ask("Use search")
        await lab.desk.ask("Use search")
        await sleep("a week", 168 * HOUR)

    async with lab.app:
        sleeper = await survey.submit().stored()
        await asyncio.to_thread(wait_until, lambda: "a week" in shown(lab, "tasks"))
        runaway = await lab.run_away()
        await lab.desk.ask("Hello")
        assert listed(lab, sort="cost")[:2] == [runaway.id, sleeper.id]
        wait_until(lambda: listed(lab, sort="duration")[0] == runaway.id)
        assert "cost 10.00 ran " in shown(lab, "tasks", sort="cost", status="running")
        assert "cost 4.00" in shown(lab, "tasks", sort="cost", q="--name survey")
        view = StoreView(lab.store)
        assert [costliest_open_task(view, name) for name in ("scout", "desk")] == [runaway.id, None]
        activity = Activity(view)
        assert activity.cost(view.task(runaway.id)) == 10
        lab.may_end.set()
        await runaway
        view.refresh()
        assert activity.cost(view.task(runaway.id)) == 11
        sleeper.cancel()


async def test_a_task_and_a_tool_that_hang_count_with_their_time_so_far(lab):
    async with lab.app:
        runaway = await lab.run_away()
        await asyncio.sleep(40)
        page = shown(lab, "agent", name="scout")
        lab.may_end.set()
        await runaway
    assert "hang 1 0 40 s 40 s" in page
    assert "cost 10.00 ran 40 s" in page


async def test_the_windows_are_stated_and_older_tasks_are_one_click_away():
    lab = Lab(slow_sec=0)
    async with lab.app:
        await lab.desk.ask("Use crawl")
    tasks = TaskManager(lab.store)
    ids = tasks.submit_many(Task(required_capabilities=["mail"]) for _ in range(1_000))
    tasks.claim_many("mailer", ids)
    tasks.report_many("mailer", dict.fromkeys(ids))
    assert "of 1,001. The list ends after 200" in shown(lab, "tasks", sort="cost")
    assert "none of the latest tasks. Search for older tasks." in shown(lab, "agent", name="desk")
    assert "crawl 1 0 " in shown(lab, "agent", name="desk", older="1")


async def test_money_leaves_the_last_hour(lab):
    def activity():
        return Activity(StoreView(lab.store))

    async with lab.app:
        await lab.desk.ask("Use search search")
        await asyncio.sleep(HOUR / 2)
        await lab.desk.ask("Hello")
        await lab.scout.ask("Use search")
    assert activity().money_last_hour() == {"desk": 4, "scout": 2}
    await asyncio.sleep(0.75 * HOUR)
    assert [*activity().money_last_hour().items()] == [("scout", 2), ("desk", 1)]
    assert "3.00 in the last hour, most by scout. In US dollars, or the unit of your own prices" in shown(lab, "now")
    assert sum(point["money_per_hour"] for point in activity().money_chart(last_hour=True)) == 3 * 60
    await asyncio.sleep(HOUR)
    assert activity().money_last_hour() == {}
    assert sum(point["money_per_hour"] for point in activity().money_chart()) == 6
    assert [*unreadable_records(lab.store)] == []


async def test_the_records_of_an_agents_money_stay_small(lab):
    async with lab.app:
        for _ in range(70):
            await lab.desk.ask("Hello")
            await asyncio.sleep(60)
    line_counts = [len(lab.store.get(key)["lines"]) for key in lab.store.list("usage:agent:")]
    assert sum(line_counts) == 70
    assert max(line_counts) <= 60
    assert Activity(StoreView(lab.store)).money_last_hour()["desk"] in (59, 60)


async def test_a_tool_is_timed_without_the_wait_for_a_person_and_with_its_subtask(lab):
    async with lab.app:
        asked = await lab.desk.submit("Use buy buy render broken crawl search search").stored()
        for answer in (Approvals(lab.store).approve, Approvals(lab.store).deny):
            await asyncio.sleep(100)
            answer(StoreView(lab.store).approvals()[0].id, by="carol")
        await asked
    expected = {"crawl": (1, 0, 30), "render": (1, 0, 10), "buy": (1, 0, 2), "broken": (1, 1, 0), "search": (2, 0, 0)}
    assert tools_of(lab) == expected


async def test_steps_have_a_percentile_and_a_retry_counts_only_what_it_repeats(lab):
    errors = [ValueError("no stamp")]

    @lab.app.step
    async def pack(seconds: int) -> None:
        await asyncio.sleep(seconds)

    @lab.app.step
    async def post() -> None:
        if errors:
            raise errors.pop()

    @lab.app.workflow(retries=0)
    async def ship() -> None:
        for seconds in range(1, 21):
            await pack(seconds)
        await post()

    async with lab.app.workers():
        shipping = ship.submit()
        with pytest.raises(TaskFailed):
            await shipping
        await asyncio.sleep(HOUR)
        lab.app.tasks.requeue(shipping.id)
        await asyncio.sleep(10)
    assert tools_of(lab) == {"pack": (20, 0, 19), "post": (2, 1, 0)}


async def test_schedules_show_their_last_start_and_outcome_also_after_they_have_stopped(lab):
    @lab.app.every(HOUR, retries=0)
    async def backup() -> None:
        raise OSError("the disk is full")

    lab.render.schedule("ann").set(HOUR)
    assert "It has not run yet." in shown(lab, "start")
    async with lab.app.workers():
        await asyncio.sleep(HOUR - time.time() % HOUR + 60)
        assert re.search(r"backup runs next at Last started at Failed.*the disk is full", shown(lab, "start"))
    await asyncio.sleep(4 * HOUR)
    declared, stored = shown(lab, "start").split("Stored schedules")
    assert re.search(r"backup is due since.*Last started at Failed", declared)
    assert re.search(r"Due since.*Last started at .* completed it in 10 s", stored)


async def test_a_schedule_whose_task_hangs_promises_no_next_run(lab):
    @lab.app.every(60, concurrency=1)
    async def backup() -> None:
        await asyncio.Event().wait()

    async with lab.app.workers():
        await asyncio.sleep(300)
        assert "backup misses its times until its last task ends" in shown(lab, "start")


async def test_the_page_of_a_dying_process_names_the_signal(lab):
    earlier_deaths.set(Deaths().plus_one("SIGKILL").plus_one("SIGSEGV"))
    async with lab.app.workers():
        await asyncio.sleep(30)
        assert "has died 2 times in 10 minutes, last with SIGSEGV" in shown(lab, "agents")


async def test_words_are_found_at_the_end_of_a_long_answer():
    lab = Lab(slow_sec=0)
    async with lab.app:
        turn = lab.desk.options(session="ann").submit("Hello")
        figure = lab.render.submit()
        await asyncio.gather(turn, figure)
    assert listed(lab, q="it's quokka") == [turn.id]
    assert listed(lab, q="drawn") == [figure.id]


async def test_the_session_of_a_function_is_no_conversation_and_hides_none(lab):
    async with lab.app:
        await lab.desk.options(session="ann").ask("Hello")
        await lab.scout.options(session="bob").ask("scout")
        await lab.render.options(session="ann").submit()
        await lab.render.options(session="printer").submit()
        assert sorted(re.findall(r"(\w+) with (desk|scout|render)", shown(lab, "sessions"))) == [
            ("ann", "desk"),
            ("bob", "scout"),
        ]
    chat = shown(lab, "session", name="ann")
    assert "1 turn" in chat
    assert "Functions have 1 task" in chat
    assert "drawn" not in chat


@pytest.mark.skipif(CHROMIUM is None, reason="chromium not found; on Debian: apt install chromium")
async def test_a_runaway_and_a_slow_tool_are_three_clicks_from_the_first_page(tmp_path):
    def click_through():
        with chromium() as browser, serving(store) as url:
            browser.open(f"{url}#key={KEY}")
            browser.click("[data-key=money] a[href$=scout]")
            browser.click("[data-key=cost] .row a")
            browser.see("Use search search", "h1")
            browser.open(f"{url}#/now")
            browser.click("nav a[href$=agents]")
            browser.click("[data-key=spending] a[href$=desk]")
            browser.click("[data-key=crawl] [data-label=slowest] a")
            browser.see("Use crawl", "h1")
            assert browser.exceptions == []

    with SQLiteStore(tmp_path / "lab.db", "process") as store:
        lab = Lab(store, slow_sec=0.05)
        async with lab.app.workers():  # its end stores what was spent, as a heartbeat does
            await lab.desk.ask("Use crawl")
            await lab.scout.ask("Use search broken")
        async with lab.app.workers():
            await lab.run_away()
            try:
                await asyncio.to_thread(click_through)
            finally:
                lab.may_end.set()
