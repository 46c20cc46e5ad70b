"""A timer of asyncio that lasts a minute or more keeps its end through deploys, and its workflow holds no worker."""

import asyncio
import logging
import random
import time
from itertools import pairwise

import anyio
import pytest

from converge.app import App, Limit, TaskFailed, current_call, receive, restart, set_state, sleep
from converge.inspection import Selector, StoreView
from tests.core.app.workflows.running import work
from tests.thorough import THOROUGH

DAY = 86_400
pytestmark = pytest.mark.usefixtures("converge_sandbox")


@pytest.fixture
def app(converge_sandbox):
    return App()


def why(app, handle):
    view = StoreView(app.tasks.store)
    return view.sentence(view.task(handle.id))


def count_running(app):
    return sum(task.state == "assigned" for task in StoreView(app.tasks.store).select(Selector()))


async def with_deploys(app, handle, every):
    """Start the workers anew every so many seconds, until the task has ended. Return its result."""
    for _ in range(30):
        await work(app, every)
        if handle.status().is_final:
            return await handle
    pytest.fail(why(app, handle))


# Each of these awaits `wait()` for at most so many seconds, and else raises `TimeoutError`.


async def by_wait_for(wait, seconds):
    return await asyncio.wait_for(wait(), seconds)


async def by_timeout(wait, seconds):
    async with asyncio.timeout(seconds):
        return await wait()


async def by_timeout_at(wait, seconds):
    async with asyncio.timeout_at(asyncio.get_running_loop().time() + seconds):
        return await wait()


async def by_wait(wait, seconds):
    job = asyncio.ensure_future(wait())
    done, _ = await asyncio.wait([job], timeout=seconds)
    if not done:
        job.cancel()
        raise TimeoutError
    return job.result()


async def by_race(wait, seconds):
    async def run():
        return await wait()

    job = asyncio.create_task(run())
    timer = asyncio.create_task(asyncio.sleep(seconds))
    done, _ = await asyncio.wait([job, timer], return_when=asyncio.FIRST_COMPLETED)
    job.cancel()
    timer.cancel()
    if job not in done:
        raise TimeoutError
    return job.result()


async def by_call_later(wait, seconds):
    job = asyncio.ensure_future(wait())
    timer = asyncio.get_running_loop().call_later(seconds, job.cancel)
    await asyncio.wait([job])
    timer.cancel()
    if job.cancelled():
        raise TimeoutError
    return job.result()


async def by_gather(wait, seconds):
    (result,) = await asyncio.gather(asyncio.wait_for(wait(), seconds))
    return result


async def by_shield(wait, seconds):
    job = asyncio.ensure_future(wait())
    try:
        return await asyncio.wait_for(asyncio.shield(job), seconds)
    finally:
        job.cancel()


async def by_anyio(wait, seconds):
    with anyio.fail_after(seconds):
        return await wait()


each_limit = pytest.mark.parametrize(
    "limit", [by_wait_for, by_timeout, by_timeout_at, by_wait, by_race, by_call_later, by_gather, by_shield, by_anyio]
)


def offer_in(app, limit):
    @app.workflow
    async def offer() -> str:
        try:
            answer = await limit(lambda: receive("answer", str), 600)
        except TimeoutError:
            answer = "expired"
        await sleep("so that a replay has to find the same", 5)
        return answer

    return offer


@each_limit
async def test_a_timeout_parks_and_ends_on_time_whatever_is_deployed(app, limit):
    began_at = time.time()
    handle = await offer_in(app, limit).submit().stored()
    async with app.workers():
        await asyncio.sleep(10)
        assert count_running(app) == 0
    await work(app, 290)
    async with app.workers():
        assert await handle == "expired"
    assert time.time() - began_at == pytest.approx(605, abs=2)


@each_limit
@pytest.mark.parametrize(("sent_after", "answer"), [(500, "yes"), (700, "expired")])
async def test_after_an_outage_an_event_counts_if_it_was_sent_in_time(app, limit, sent_after, answer):
    handle = await offer_in(app, limit).submit().stored()
    await work(app)
    await asyncio.sleep(sent_after)
    await handle.send("answer", "yes")
    await asyncio.sleep(900)
    assert await with_deploys(app, handle, 10) == answer


def checkout_in(app, limit, kind, *, wait_first=0):
    """Return a workflow that pays by card under a timeout, or else by invoice, and the payments by key."""
    paid = {}

    async def card() -> None:
        is_first = not paid
        paid[current_call().once_key] = "card"
        await asyncio.sleep(200 if is_first else 2)

    by_card = app.step(card) if kind == "step" else app.task(card).submit

    @app.step
    async def invoice() -> None:
        paid[current_call().once_key] = "invoice"

    async def pay():
        if wait_first:
            await sleep("time to change her mind", wait_first)
        await by_card()

    @app.workflow
    async def checkout() -> None:
        try:
            await limit(pay, 300)
        except TimeoutError:
            await invoice()
        await sleep("so that a replay has to find the same", 5)

    return checkout, paid


@each_limit
@pytest.mark.parametrize("kind", ["step", "subtask"])
@pytest.mark.parametrize("outage_sec", [280, 900])
async def test_an_outage_cuts_no_effect_short(app, limit, kind, outage_sec):
    checkout, paid = checkout_in(app, limit, kind)
    began_at = time.time()
    handle = await checkout.submit().stored()
    await work(app, 5)
    await asyncio.sleep(began_at + outage_sec + 19 - time.time())
    await with_deploys(app, handle, 20)
    assert [*paid.values()] == ["card"]


@each_limit
@pytest.mark.parametrize("kind", ["step", "subtask"])
async def test_a_timeout_that_has_run_out_fires_before_an_effect_begins(app, limit, kind):
    checkout, paid = checkout_in(app, limit, kind, wait_first=100)
    handle = await checkout.submit().stored()
    await work(app, 5)
    await asyncio.sleep(900)
    await with_deploys(app, handle, 20)
    assert [*paid.values()] == ["invoice"]


@pytest.mark.quick
@pytest.mark.parametrize("pause", [asyncio.sleep, anyio.sleep])
async def test_sleepers_hold_no_slot(app, pause):
    count = 1_000 if THOROUGH else 12
    woken_at = []

    @app.step
    async def remind(_customer: int) -> None:
        woken_at.append(time.time())

    @app.workflow(concurrency=10)
    async def trial(customer: int) -> None:
        await pause(DAY)
        await remind(customer)

    began_at = time.time()
    handles = await trial.submit_many(range(count)).stored()
    async with app.workers():
        await asyncio.sleep(30)
        assert count_running(app) == 0
        assert why(app, handles[0]).startswith("Sleeps until ")
        await handles
    assert len(woken_at) == count
    assert began_at + DAY <= min(woken_at) <= max(woken_at) < began_at + DAY + 60


@pytest.mark.parametrize("options", [{"limits": [Limit(running=1)]}, {"timeout": 5_000}], ids=["limit", "timeout"])
async def test_a_workflow_with_a_limit_or_a_timeout_keeps_its_slot_and_its_end(app, options):
    @app.workflow(**options)
    async def pause() -> float:
        await asyncio.sleep(200)
        return time.time()

    began_at = time.time()
    handle = await pause.submit().stored()
    async with app.workers():
        await asyncio.sleep(50)
        assert count_running(app) == 1
    assert await with_deploys(app, handle, 60) - began_at == pytest.approx(200, abs=2)


@pytest.mark.parametrize("seconds", [5, 30, 61])
@pytest.mark.parametrize("has_rival", [False, True])
async def test_a_replay_does_not_wait_for_a_sleep_that_has_ended(app, seconds, has_rival):
    @app.workflow
    async def confirm() -> None:
        async with asyncio.timeout(DAY if has_rival else None):
            await asyncio.sleep(seconds)
            await receive("go")

    handle = await confirm.submit().stored()
    await work(app, 100)
    await handle.send("go")
    await work(app, 2)
    assert handle.status().value == "completed"


async def test_a_polling_loop_keeps_its_pace_for_more_rounds_than_short_sleeps_are_ordered(app, monkeypatch):
    monkeypatch.setattr("converge.app._workflows.concurrency.loop_events._MAX_ORDERED_SLEEPS", 2)  # each round replays
    rounds = 5
    polled_at = []

    @app.step
    async def is_ready() -> bool:
        polled_at.append(time.time())
        return len(polled_at) > rounds

    @app.workflow
    async def poll() -> None:
        async with asyncio.timeout(30 * DAY):
            while not await is_ready():  # noqa: ASYNC110  # it polls
                await asyncio.sleep(120)

    await with_deploys(app, await poll.submit().stored(), 17 * rounds)
    pauses = [later - earlier for earlier, later in pairwise(polled_at)]
    assert pauses == pytest.approx([121] * rounds, abs=1)


async def test_sleeps_until_times_of_day_do_not_take_each_others_ends(app):
    times = [time.time() + days * DAY for days in (1, 2, 3)]
    sent_at = []

    @app.step
    async def send(_day: int) -> None:
        sent_at.append(time.time())

    @app.workflow
    async def course() -> None:
        for day, when in enumerate(times):
            await asyncio.sleep(when - time.time())
            await send(day)

    await with_deploys(app, await course.submit().stored(), 0.7 * DAY)
    assert sent_at == pytest.approx(times, abs=2)


async def test_one_deadline_holds_for_each_round_of_a_loop(app):
    @app.workflow
    async def auction() -> float:
        deadline = asyncio.get_running_loop().time() + 600
        try:
            while True:
                async with asyncio.timeout_at(deadline):
                    await receive("bid")
        except TimeoutError:
            return time.time()

    began_at = time.time()
    async with app.workers():
        handle = await auction.submit().stored()
        for _ in range(2):
            await asyncio.sleep(280)
            await handle.send("bid")
        assert await handle - began_at == pytest.approx(600, abs=2)


async def test_branches_keep_their_own_sleeps_in_any_order_and_beside_an_interrupted_step(app):
    sent_at = {}

    @app.step
    async def send(hours: int) -> None:
        is_first = not sent_at
        sent_at.setdefault(hours, time.time())
        await asyncio.sleep(500 if is_first else 1)

    async def remind(hours):
        await asyncio.sleep(hours * 3_600)
        await send(hours)

    @app.workflow
    async def reminders() -> None:
        await asyncio.gather(*map(remind, random.sample([1, 2, 3], 3)))

    began_at = time.time()
    await with_deploys(app, await reminders.submit().stored(), 1_850)
    assert sent_at == pytest.approx({hours: began_at + hours * 3_600 for hours in (1, 2, 3)}, abs=2)


async def test_after_an_outage_the_sleeps_within_a_timeout_end_before_it(app):
    @app.workflow
    async def settle() -> str:
        async with asyncio.timeout(600):
            await asyncio.gather(asyncio.sleep(100), asyncio.sleep(200))
        return "in time"

    handle = await settle.submit().stored()
    await work(app)
    await asyncio.sleep(900)
    assert await with_deploys(app, handle, 2) == "in time"


@pytest.mark.parametrize("retries", [0, 1], ids=["by a person", "by itself"])
async def test_a_retry_starts_a_timeout_anew_and_repeats_no_sleep(app, retries):
    @app.workflow(retries=retries, backoff=1)
    async def offer() -> None:
        await asyncio.sleep(DAY)
        await asyncio.wait_for(receive("answer"), 600)

    began_at = time.time()
    async with app.workers():
        handle = await offer.submit().stored()
        if not retries:
            with pytest.raises(TaskFailed, match="TimeoutError"):
                await handle
            handle = offer.handle(app.tasks.requeue(handle.id))
        with pytest.raises(TaskFailed, match="TimeoutError"):
            await handle
    assert time.time() - began_at == pytest.approx(DAY + 1_200, abs=5)


async def test_a_restart_sleeps_anew(app):
    @app.workflow
    async def monthly(month: int) -> float:
        await asyncio.sleep(DAY)
        return time.time() if month == 2 else await restart(month + 1)

    began_at = time.time()
    ended_at = await with_deploys(app, await monthly.submit(0).stored(), 0.4 * DAY)
    assert ended_at - began_at == pytest.approx(3 * DAY, abs=5)


@pytest.mark.parametrize("outage_sec", [0, 2 * DAY])
async def test_a_cleanup_cancels_the_body_in_the_sleep_in_which_it_was(app, outage_sec):
    done = []

    @app.step
    async def note(text: str) -> None:
        done.append(text)

    @app.workflow
    async def rent() -> None:
        await note("reserved")
        await asyncio.sleep(100)
        try:
            await asyncio.sleep(DAY)
        except asyncio.CancelledError:
            await asyncio.sleep(300)
            await note("released")
            raise
        await note("billed")

    handle = await rent.submit().stored()
    await work(app, 200)
    handle.cancel()
    await asyncio.sleep(outage_sec)
    await work(app, 200)
    assert done == ["reserved"]
    await work(app, 110)
    assert done == ["reserved", "released"]


async def test_a_timeout_around_an_approval_parks_and_ends_on_time(app):
    @app.step(approval=True)
    async def pay() -> None:
        pytest.fail("nobody has approved")

    @app.workflow
    async def refund() -> float:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(pay(), 200)
        return time.time()

    began_at = time.time()
    handle = await refund.submit().stored()
    async with app.workers():
        await asyncio.sleep(10)
        assert count_running(app) == 0
    assert await with_deploys(app, handle, 60) - began_at == pytest.approx(200, abs=2)


async def test_waking_repeats_no_log_line_and_shows_no_earlier_state(app, caplog):
    shown = []

    @app.workflow
    async def stages() -> None:
        for stage in "abc":
            logging.getLogger("shop").warning("stage %s", stage)
            await set_state(stage)
            await asyncio.sleep(5)
            await asyncio.sleep(100)

    async with app.workers():
        handle = await stages.submit().stored()
        while not handle.status().is_final:
            await asyncio.sleep(2)
            shown.append(handle.state())
    assert [record.message for record in caplog.records if record.name == "shop"] == [f"stage {x}" for x in "abc"]
    assert shown == sorted(shown)
    assert {*shown} == {*"abc"}
