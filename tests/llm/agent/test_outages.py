"""A request that keeps failing waits alone and ends. An outage fails nothing, and is a need. Time is virtual."""

import asyncio
import itertools
import random
import time

import pytest

from converge.app import App, TaskFailed
from converge.core.identity import Identity
from converge.core.message import Message
from converge.extensions.llm import (
    BadReply,
    LLMAgent,
    Overloaded,
    ProviderTimeout,
    RateLimited,
    Rejected,
    Reply,
)
from converge.inspection import StoreView
from tests.llm.agent.chatting import outcome, run
from tests.thorough import THOROUGH

SILENCE = object()
FAULTS = (
    Overloaded("internal error", status=500),
    Overloaded("bad gateway", status=502),
    Overloaded("unavailable", status=503),
    Overloaded("connection failed"),
    RateLimited("slow down", status=429),
    RateLimited("slow down", status=429, retry_after=2.0),
    BadReply("the reply broke off"),
    ProviderTimeout("timed out"),
)


class Vendor:
    """Fails each request that has the word "odd" with `doom`, and any other with what `fault` returns."""

    model = "scripted"

    def __init__(self, doom=FAULTS[0]):
        self.doom = doom
        self.fault = lambda: None
        self.requests = []
        self.failed_at = []

    async def complete(self, messages, **_):
        text = "\n".join(message.content for message in messages if message.role == "user")
        self.requests.append(text)
        await asyncio.sleep(0.05)
        error = self.doom if "odd" in text else self.fault()
        if error is SILENCE:
            await asyncio.Future()
        if error is not None:
            self.failed_at.append(time.monotonic())
            raise error.with_traceback(None)
        return Reply("Hello.")

    def count(self, word):
        return sum(word in request for request in self.requests)


def shop(vendor, **options):
    app = App()
    return app, app.add("desk", LLMAgent, vendor, **options)


def needs(app):
    return [need.kind for need in StoreView(app.tasks.store).needs()]


async def wait_of(desk, user):
    began = time.monotonic()
    assert await desk.options(user=user).ask("Hi.") == "Hello."
    return time.monotonic() - began


async def seconds_until_need(app, limit=600):
    began = time.monotonic()
    while "agent" not in needs(app) and time.monotonic() - began < limit:  # noqa: ASYNC110  # a need has no event
        await asyncio.sleep(5)
    return time.monotonic() - began


@pytest.mark.soak_except("500-50", "429-50", "broken reply-1", "403-50")
@pytest.mark.parametrize("concurrency", [1, 50])
@pytest.mark.parametrize(
    "doom",
    [FAULTS[0], FAULTS[4], FAULTS[6], Rejected("the firewall objects", status=403)],
    ids=["500", "429", "broken reply", "403"],
)
def test_a_request_that_keeps_failing_delays_nobody_and_ends_as_a_need(doom, concurrency):
    vendor = Vendor(doom)
    app, desk = shop(vendor, concurrency=concurrency)

    async def main():
        doomed = desk.options(user="bob", session="bob").submit("An odd message.")
        waits = []
        for _ in range(60):
            await asyncio.sleep(7)
            waits.append(await wait_of(desk, "ann"))
        assert max(waits) < 1
        assert app.tasks.get_task(doomed.id).state.value == "failed"
        assert needs(app) == ["failed"]

    run(app, main)
    assert vendor.count("odd") <= 12


def test_the_next_message_of_that_thread_is_answered():
    app, desk = shop(Vendor())
    chat = desk.options(user="bob", session="bob")

    async def main():
        doomed = asyncio.ensure_future(outcome(chat.ask("An odd message.")))
        while not doomed.done():
            await asyncio.gather(asyncio.sleep(10), wait_of(desk, "ann"))
        assert "keeps failing this request, while it serves others: Overloaded" in doomed.result().reason
        assert await chat.ask("And now?") == "Hello."

    run(app, main)


@pytest.mark.parametrize("users", [["bob"] * 60, ["bob", "eve", "joe"] * 20], ids=["one customer", "three"])
def test_many_failing_requests_at_night_neither_fill_the_slots_nor_pause_the_agent_for_long(users):
    app, desk = shop(Vendor(), concurrency=10)

    async def main():
        for user in users:
            desk.options(user=user).submit("An odd message.")
            await asyncio.sleep(0.5)
        for pause in (0, 100, 317):
            await asyncio.sleep(pause)
            assert await wait_of(desk, "ann") < 3

    run(app, main)


def test_repeats_leave_most_of_the_requests_per_minute_to_others():
    app, desk = shop(Vendor(), concurrency=50, budget={"requests_per_minute": 120})

    async def main():
        for _ in range(40):
            desk.options(user="bob").submit("An odd message.")
            await asyncio.sleep(0.2)
        for _ in range(30):
            await asyncio.sleep(5)
            assert await wait_of(desk, "ann") < 2

    run(app, main)


def test_a_wait_that_the_vendor_names_holds_for_all():
    vendor = Vendor(RateLimited("slow down", status=429, retry_after=30.0))
    app, desk = shop(vendor, concurrency=10)

    async def main():
        desk.submit("An odd message.")
        await asyncio.sleep(31)  # its second failure
        assert 25 < await wait_of(desk, "ann") < 31

    run(app, main)


def test_a_message_that_keeps_failing_holds_up_only_the_later_ones_of_its_sender():
    vendor = Vendor()
    agent = LLMAgent(Identity.generate(), vendor)

    def message(sender, text):
        return Message(sender=sender, payload={"text": text})

    async def main():
        await agent.decide([message("bob", "odd")], [])
        await asyncio.sleep(1)
        await agent.decide([message("bob", "second"), message("ann", "third")], [])

    run(App(), main)
    assert [vendor.count(word) for word in ("odd", "second", "third")] == [2, 0, 1]


@pytest.mark.guarantee("If a model's vendor keeps")
@pytest.mark.parametrize("concurrency", [pytest.param(1, marks=pytest.mark.soak), 20])
def test_the_load_in_an_outage_does_not_grow_with_the_backlog(concurrency):
    vendor = Vendor()
    vendor.fault = lambda: FAULTS[2]
    app, desk = shop(vendor, concurrency=concurrency, budget={"requests_per_minute": None})

    async def main():
        handles = [desk.submit("Hi.") for _ in range(20 * concurrency)]
        await asyncio.sleep(300)
        earlier = len(vendor.requests)
        await asyncio.sleep(300)
        assert len(vendor.requests) - earlier <= 5 * (4 * concurrency + 10)
        vendor.fault = lambda: None
        async with asyncio.timeout(70):
            assert {*await asyncio.gather(*handles)} == {"Hello."}

    run(app, main)


class Unknown(Exception):
    """As a provider of the user's own may raise it."""

    status = 404


@pytest.mark.parametrize(
    ("faults", "options"),
    [
        (FAULTS, {}),
        (FAULTS[:3], {"budget": {"requests_per_minute": 3}}),
        ([FAULTS[0], SILENCE], {}),
        ([SILENCE], {}),
        ([SILENCE], {"timeout_sec": 60}),
        ([Unknown()], {}),
    ],
    ids=["mixed", "beside a budget", "then silent", "silent", "silent with a timeout", "own errors"],
)
def test_an_outage_is_a_need_within_three_minutes_and_until_its_end(faults, options):
    vendor = Vendor()
    vendor.fault = itertools.cycle(faults).__next__
    app, desk = shop(vendor, **options)
    timeout_sec = options.get("timeout_sec", 300)

    async def main():
        handle = desk.submit("Hi.")
        if faults == [SILENCE]:
            await asyncio.sleep(timeout_sec)
        assert await seconds_until_need(app) <= 180
        for _ in range(timeout_sec // 15):
            await asyncio.sleep(20)
            assert needs(app) == ["agent"]
        vendor.fault = lambda: None
        assert await handle == "Hello."
        await asyncio.sleep(2)
        assert needs(app) == []

    run(app, main)


@pytest.mark.parametrize("then", [None, FAULTS[0], SILENCE], ids=["answered", "stopped", "stopped in a call"])
def test_a_brief_failure_is_no_need(then):
    vendor = Vendor()
    vendor.fault = itertools.chain([FAULTS[0]], itertools.repeat(then)).__next__
    app, desk = shop(vendor)

    async def main():
        handle = desk.submit("Hi.")
        await asyncio.sleep(10)
        handle.cancel()
        assert await seconds_until_need(app) >= 600

    run(app, main)


def test_a_request_that_only_times_out_fails_after_five_tries():
    vendor = Vendor(SILENCE)
    app, desk = shop(vendor, timeout_sec=10)
    with pytest.raises(TaskFailed, match="timed out after 10 s"):
        run(app, lambda: desk.ask("An odd message."))
    assert vendor.count("odd") == 5


@pytest.mark.soak_except("0")
@pytest.mark.guarantee("If a model's vendor keeps")
@pytest.mark.parametrize("seed", range(100 if THOROUGH else 4))
def test_customers_are_served_beside_doomed_requests_and_through_outages(seed):
    chance = random.Random(seed)
    vendor = Vendor(chance.choice([*FAULTS[:5], FAULTS[6]]))
    app, desk = shop(vendor, concurrency=chance.choice([1, 4, 50]))
    healthy = []
    doomed = []
    calm_since = [0.0]  # infinite while the vendor is in trouble

    async def ask(user):
        began = time.monotonic()
        wait = await wait_of(desk, user)
        assert wait < 4 or began < calm_since[0], f"{user} has waited {wait:.1f} s"

    async def customers():
        while True:
            await asyncio.sleep(chance.expovariate(1 / 12))
            healthy.append(asyncio.create_task(ask(f"customer {chance.randrange(30)}")))

    async def trouble(share, seconds):
        """Let that share of all requests fail. The first error blames the vendor, as that of a real outage does."""
        errors = itertools.chain(FAULTS[:1], iter(lambda: chance.choice(FAULTS if share == 1 else FAULTS[:6]), None))
        calm_since[0] = float("inf")
        vendor.fault = lambda: next(errors) if chance.random() < share else None
        first_call = len(vendor.failed_at)
        vendor.doom, doom = FAULTS[0], vendor.doom
        ends_at = time.monotonic() + seconds
        if share == 1:
            await seconds_until_need(app)
            assert time.monotonic() - vendor.failed_at[first_call] <= 180
        await asyncio.sleep(ends_at - time.monotonic())
        vendor.fault = lambda: None
        vendor.doom = doom
        calm_since[0] = time.monotonic() + 70  # the longest pause, and the backlog

    async def main():
        arrivals = asyncio.create_task(customers())
        for share in chance.sample([1, 1, 0.3, 0.7], 3):
            for _ in range(chance.randint(1, 4)):
                doomed.append(desk.options(user=f"customer {chance.randrange(30)}").submit("An odd message."))
                await asyncio.sleep(chance.uniform(0, 100))
            await trouble(share, chance.uniform(240, 400))
            await asyncio.sleep(70)
        for handle in doomed:
            assert isinstance(await outcome(handle), TaskFailed)
        arrivals.cancel()
        await asyncio.gather(*healthy)
        await wait_of(desk, "ann")
        await asyncio.sleep(2)
        assert {*needs(app)} == {"failed"}

    run(app, main)
