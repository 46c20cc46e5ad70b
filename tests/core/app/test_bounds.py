"""A value at, below or beyond a limit is applied whole, or refused where it is given. In virtual time."""

import asyncio
import math
import random
import sys
import time
from datetime import timedelta

import pytest

from converge.app import App, Limit, Retry, TaskFailed, Worker, emit, receive, sleep
from converge.core._jitter import with_jitter
from converge.core.agent import Agent
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import StoreView, TaskSubmitter
from converge.testing.simulation import run_in_virtual_time

HOUR, DAY = 3_600, 86_400
YEARS = 800 * DAY  # a task is parked for a year at a time
NO_SECONDS = (math.nan, math.inf, -math.inf, "5", 10**400)
REFUSALS = (ValueError, TypeError)


def simulate(check, *args):
    async def main():
        app = App(MemoryStore())
        assert not app.tasks.blocking  # opened here, so that no real thread writes the first task
        return await check(app, *args)

    return run_in_virtual_time(main())


async def work(app, seconds=1):
    async with app.workers():
        await asyncio.sleep(seconds)


async def finish(app, wanted):
    async with app.workers():
        return await asyncio.wait_for(wanted, 30)


async def assert_ends_after(app, handle, seconds):
    """The task is open just before `seconds` are over, and ends just after. No worker runs in between."""
    due = time.time() + seconds
    await work(app)
    if seconds > 10:
        await asyncio.sleep(due - 4 - time.time())
        await work(app, 2)
        assert not app.tasks.get_task(handle.id).state.is_final
    await work(app, 5)
    assert app.tasks.get_task(handle.id).state.value == "completed"


async def in_durable_body(app, call):
    """Make a call that is refused in the body of a durable task, and raise its error here."""
    errors = []

    @app.workflow
    async def body() -> None:
        try:
            waiting = call()
        except REFUSALS as error:
            errors.append(error)
        else:
            await waiting

    handle = body.submit()
    await work(app)
    if errors:
        raise errors[0]
    return handle


def raising_once(app, error, **options):
    errors = [error]

    @app.task(name="flaky", **options)
    async def flaky() -> None:
        if errors:
            raise errors.pop()

    return flaky


def echo(app, **options):
    @app.task(**options)
    async def echo(value: int = 1) -> int:
        return value

    return echo


class Echo(Worker):
    async def work(self, task):
        return task.objective


# Each of these gives a value to one setting, and checks that it has been applied.


async def backoff(app, seconds):
    handle = raising_once(app, OSError(), retries=1, backoff=seconds).submit()
    await assert_ends_after(app, handle, with_jitter(seconds, f"{handle.id}#1"))


async def backoff_with_the_retries_of_a_submitter(app, seconds):
    flaky = raising_once(app, OSError(), backoff=seconds)
    handle = flaky.handle(TaskSubmitter(app.tasks).submit("flaky", {}, retries=1))
    await assert_ends_after(app, handle, with_jitter(seconds, f"{handle.id}#1"))


async def retry_after(app, seconds):
    await assert_ends_after(app, raising_once(app, Retry(after=seconds)).submit(), seconds)


async def delay(app, seconds):
    await assert_ends_after(app, echo(app).options(delay=seconds).submit(), seconds)


async def sleep_duration(app, seconds):
    await assert_ends_after(app, await in_durable_body(app, lambda: sleep("nap", seconds)), seconds)


async def receive_timeout(app, seconds):
    async def timed_out(waiting):
        with pytest.raises(TimeoutError):
            await waiting

    handle = await in_durable_body(app, lambda: timed_out(receive("news", timeout=seconds)))
    await assert_ends_after(app, handle, seconds)


async def task_timeout(app, seconds):
    @app.task(timeout=seconds)
    async def slow() -> None:
        await asyncio.sleep(20)

    began = time.time()
    with pytest.raises(TaskFailed, match="timed out"):
        await finish(app, slow.submit())
    assert time.time() - began == pytest.approx(seconds, abs=0.3)


async def agent_timeout(app, seconds):
    @app.agent(timeout=seconds)
    async def slow() -> None:
        await asyncio.sleep(20)

    async with app.workers():
        began = time.time()
        with pytest.raises(TimeoutError):
            await slow.ask()
        assert time.time() - began == pytest.approx(seconds, abs=0.1)


async def lease(app, seconds):
    claim = app.tasks.claim("a", app.tasks.submit(Task(constraints={"claim_ttl_sec": seconds})))
    assert claim.expires_at - time.time() == pytest.approx(max(seconds, 0.1), abs=0.001)  # the documented floor


async def auction_timeout(app, seconds):
    class Silent(Agent):
        async def decide(self, messages, tasks):
            return []

    pool = app.pool("market")
    pool.add(app.add("silent", Silent))
    async with app.workers():
        began = time.time()
        assert await pool.auction("lamp", timeout=seconds) is None
        assert time.time() - began == pytest.approx(seconds, abs=0.1)


async def interval(app, seconds):
    times = []

    @app.every(seconds)
    async def tick() -> None:
        times.append(time.time())

    await work(app, 3.5 * seconds)
    assert times[-1] - times[-2] == pytest.approx(seconds, abs=0.1)


async def call_again(app, seconds):
    times, errors = [], []

    class Timer(Agent):
        async def decide(self, messages, tasks):
            times.append(time.time())
            try:
                self.context.call_again(seconds)
            except ValueError as error:
                errors.append(error)
            return []

    app.add("timer", Timer)
    await work(app, 5)
    if errors:
        raise errors[0]
    assert times[-1] - times[0] == pytest.approx(seconds, abs=0.1)


async def age_to_forget(app, seconds):
    app.tasks.cancel_task(app.tasks.submit(Task()))
    await asyncio.sleep(DAY)
    assert app.tasks.forget_ended(seconds) == (seconds < DAY)


async def retries(app, count):
    assert await finish(app, raising_once(app, OSError(), retries=count, backoff=0).submit()) is None


async def retries_of_a_submitter(app, count):
    flaky = raising_once(app, OSError())
    assert await finish(app, flaky.handle(TaskSubmitter(app.tasks).submit("flaky", {}, retries=count))) is None


async def worker_concurrency(app, count):
    class Slow(Worker):
        concurrency = count

        async def work(self, task):
            await asyncio.sleep(2)

    slow = app.add("slow", Slow)
    async with app.workers():
        handles = [slow.submit(number) for number in range(3)]
        await asyncio.sleep(1)
        assert [handle.status().value for handle in handles].count("assigned") == min(count, 3)


async def running_limit(app, count):
    assert await finish(app, echo(app, limits=[Limit(running=count)]).submit()) == 1


async def priority(app, value, limits=()):
    order = []

    @app.task(limits=limits, concurrency=1)
    async def note(priority: int) -> None:
        order.append(priority)

    note.options(priority=value)
    nearer = value - 1 if value > 0 else value + 1
    for each in sorted([value, nearer, 0]):
        note.options(priority=each).submit(each)
        await asyncio.sleep(0.01)
    await work(app)
    assert order == sorted([value, nearer, 0], reverse=True)


async def priority_under_a_limit(app, value):
    await priority(app, value, [Limit(running=1)])


async def event_name(app, length):
    handle = await in_durable_body(app, lambda: receive("é" * length))
    async with app.workers():
        try:
            await handle.send("é" * length)
        except ValueError as error:
            pytest.fail(f"the task waits for an event that cannot be sent: {error}")
        await asyncio.wait_for(handle, 5)


async def event_size(app, size):
    @app.workflow
    async def measure() -> int:
        return len(await receive("data", bytes))

    async with app.workers():
        handle = measure.submit()
        await handle.send("data", bytes(size))
        assert await handle == size


async def item_size(app, size):
    errors = []

    @app.task
    async def talk() -> None:
        try:
            await emit(bytes(size))
        except ValueError as error:
            errors.append(error)

    await finish(app, handle := talk.submit())
    if errors:
        raise errors[0]
    assert [len(item) async for _, item in handle.stream()] == [size]


async def sleep_name(app, length):
    await assert_ends_after(app, await in_durable_body(app, lambda: sleep("a" * length, 30)), 30)


async def function_name(app, length):
    assert await finish(app, echo(app, name="a" * length).submit()) == 1


async def key(app, length):
    function = echo(app)
    one, same, other = (function.options(key=end.rjust(length)[:length]).submit() for end in "aab")
    assert one.id == same.id != other.id
    await work(app)


async def session(app, length):
    assert await finish(app, app.add("echo", Echo).options(session="a" * length).submit("hi")) == "hi"


async def topic(app, length):
    news, got = app.topic("a" * length, int), asyncio.Queue()

    @news.subscribe(each="machine")
    async def reader(event):
        got.put_nowait(event)

    async with app.workers():
        await news.publish(7)
        assert await asyncio.wait_for(got.get(), 5) == 7


async def pool_of_a_submitter(app, length):
    task_id = TaskSubmitter(app.tasks).submit("echo", {}, pool="p" * length)
    assert await finish(app, app.pool("p" * length).add(echo(app)).handle(task_id)) == 1


async def limit_value(app, length):
    running = set()

    @app.task(limits=[Limit(running=1, per="tenant")])
    async def serve(tenant: str) -> None:
        running.add(tenant)
        await asyncio.sleep(2)

    serve.submit_many(["a" * length + end for end in "xy"])
    async with app.workers():
        await asyncio.sleep(1)
        assert len(running) == 2


LARGEST = sys.maxsize
SETTINGS = [  # what is applied; what is refused, and words of the error
    (backoff, [0, HOUR, HOUR + 60, DAY, YEARS], [*NO_SECONDS, -1, True, 2**63], "backoff"),
    (backoff_with_the_retries_of_a_submitter, [DAY], [-1], "backoff"),
    (retry_after, [0, 60, YEARS], [*NO_SECONDS, -1, timedelta(1)], "after must be a number of seconds"),
    (delay, [0, YEARS], [*NO_SECONDS, -1, True], "delay must be"),
    (sleep_duration, [-1, DAY, YEARS], [*NO_SECONDS, True], "duration of 'nap' must be a finite number"),
    (receive_timeout, [-1, YEARS], [*NO_SECONDS, True], "timeout of 'news' must be a finite number"),
    (task_timeout, [0.1, 5], [*NO_SECONDS, 0.09, True], "timeout"),
    (agent_timeout, [0, 5], [math.nan, -1, "5", timedelta(1)], "timeout must be a number of seconds from 0 up"),
    (lease, [0.01, 0.1, YEARS], [*NO_SECONDS, 0, True], "claim_ttl_sec"),
    (auction_timeout, [2], [math.nan, math.inf, 0], "finite number of seconds above 0"),
    (interval, [1, 2.5], [math.nan, math.inf, 0.9], "at least 1 s"),
    (call_again, [3], [math.nan], "number of seconds"),
    (age_to_forget, [0, DAY + 1, math.inf], [math.nan], "number of seconds"),
    (retries, [1, LARGEST], [-1, True, 1.5, math.inf, 2**63], "retries"),
    (retries_of_a_submitter, [LARGEST], [-1, 2**63], "retries"),
    (worker_concurrency, [0, 1, 2, 2**64, math.inf], [-1, 2.5, math.nan, "5", None], "concurrency .* at least 1"),
    (running_limit, [1, LARGEST], [0, True, math.inf, 2**63], "running"),
    (priority, [LARGEST, -LARGEST - 1], [2**63, -(2**63) - 1, True, 1.5], "priority must"),
    (priority_under_a_limit, [sign * size for sign in (1, -1) for size in (2**18, 2**18 + 1, 2 * 10**18)], [], ""),
    (event_name, [1, 200], [0, 201, 2000], "1 to 200 characters|cannot be empty"),
    (event_size, [2**18 - 5], [2**18], "limit is 262144"),
    (item_size, [2**18 - 5], [2**18], "limit is 262144"),
    (sleep_name, [1024], [0, 1025], "at most 1024|cannot be empty"),
    (function_name, [1024], [0, 1025], "at most 1024|cannot be empty"),
    (key, [1024], [0, 1025], "at most 1024|cannot be empty"),
    (session, [1024], [0, 1025], "at most 1024|cannot be empty"),
    (topic, [1024], [0, 1025], "at most 1024|cannot be empty"),
    (pool_of_a_submitter, [1019], [0, 1020], "1 to 1019 bytes"),
    (limit_value, [10_000], [], ""),
]


def case(check, value, *rest):
    return pytest.param(check, value, *rest, id=f"{check.__name__}-{value!r:.24}")


@pytest.mark.soak_cases(
    "backoff-0",
    "backoff-86400",
    "backoff-69120000",
    "backoff_with_the_retries_of_a_submitter-86400",
    "retry_after-0",
    "retry_after-69120000",
    "delay-0",
    "delay-69120000",
    "sleep_duration--1",
    "sleep_duration-69120000",
    "receive_timeout-69120000",
    "task_timeout-5",
    "interval-2.5",
    "event_name-1",
    "event_size-262139",
    "sleep_name-1024",
)
@pytest.mark.parametrize(("check", "value"), [case(row[0], value) for row in SETTINGS for value in row[1]])
def test_a_value_within_the_limits_is_applied_whole(check, value):
    simulate(check, value)


@pytest.mark.parametrize(
    ("check", "value", "words"), [case(row[0], value, row[3]) for row in SETTINGS for value in row[2]]
)
def test_any_other_value_is_refused_with_its_limit(check, value, words):
    with pytest.raises(REFUSALS, match=words):
        simulate(check, value)


def expected_pauses(endings, first):
    """A pause depends on the earlier endings of its own kind alone."""
    for index, ending in enumerate(endings):
        earlier = endings[:index].count(ending)
        if ending == "fail":
            yield min(first * 2**earlier, max(first, HOUR))
        elif ending == "retry":
            yield min(0.1 * 2 ** (earlier - 1), 30) if earlier else 0
        else:
            yield {"retry later": 7, "sleep": 60, "stop": 0}[ending]


async def run_through(app, endings, first):
    """End one attempt after the other in these ways, and then fail for good. Return the pauses and the `why`."""
    left, pauses, ended_at, sleeps = [*endings], [], [], []

    @app.workflow(retries=endings.count("fail"), backoff=first)
    async def job() -> None:
        pauses.extend(time.time() - at for at in ended_at)
        ending = left.pop(0) if left else "fail"
        try:
            if ending == "sleep":
                sleeps.append(f"{len(left)} left")
            for name in sleeps:  # a replay has to make the earlier calls again
                await sleep(name, 60)
            if ending == "stop":
                await asyncio.Event().wait()
            raise {"fail": OSError("down"), "retry": Retry(), "retry later": Retry(after=7)}[ending]
        finally:
            ended_at[:] = [time.time()]

    handle = job.submit()
    while not handle.status().is_final:
        await work(app, 0.09)  # shorter than any pause, so that no attempt begins just as the workers stop
        await asyncio.sleep(app.tasks.due_in() or 0)
    view = StoreView(app.tasks.store)
    return pauses, view.sentence(view.task(handle.id))


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 60))])
def test_any_mix_of_waits_stops_retries_and_failures_has_the_pauses_of_the_oracle(seed):
    chance = random.Random(seed)  # repeatable
    endings = chance.choices(["fail", "retry", "retry later", "sleep", "stop"], [3, 5, 1, 2, 2], k=chance.randrange(28))
    first = chance.choice([0, 1, 1_000, HOUR, DAY])
    pauses, why = simulate(run_through, endings, first)
    for ending, pause, least in zip(endings, pauses, expected_pauses(endings, first), strict=True):
        most = 1.5 * least if ending in ("fail", "retry") else least  # only these have jitter
        assert least - 0.09 <= pause <= most + 0.09
    attempts = endings.count("fail") + 1
    assert why == f"Failed{f' on attempt {attempts}' if attempts > 1 else ''}: OSError: down."


@pytest.mark.soak
def test_waits_that_have_left_the_history_count_no_more_than_others():
    endings = ["retry", "retry", *["sleep", "stop"] * 30, "retry", "fail"]
    pauses, why = simulate(run_through, endings, 5)
    assert 0.2 <= pauses[-2] < 0.39
    assert 5 <= pauses[-1] < 7.59
    assert why == "Failed on attempt 2: OSError: down."
