"""The fixture `converge_sandbox`, and the crashes that it stages."""

import asyncio
import random
import socket
import subprocess
import sys
import time
import uuid
from datetime import UTC, datetime, timedelta

import pytest

from converge.app import App, Member, TaskFailed, receive, restart, sleep
from converge.coordination.approvals import Approvals
from converge.core.tools import current_call, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.extensions.storage.memory import MemoryStore

DAY = 86_400
app = App(store="sqlite:/nowhere/real.db")
news = app.topic("news", str)
ledger, heard = {}, []


@app.task(isolation="process")
def add(a: int, b: int) -> int:
    time.sleep(20)
    return a + b


@app.step
async def charge(amount: int) -> None:
    ledger.setdefault(current_call().once_key, amount)


@app.step
def refund(amount: int) -> None:
    ledger.setdefault(current_call().once_key, -amount)


@app.step(approval=True)
async def pay_out() -> str:
    return "paid"


@app.task
async def ship(item: str) -> str:
    if item == "ice":
        raise ValueError("melted")
    return ledger.setdefault(current_call().once_key, 0) or "shipped"


@app.workflow
async def order(item: str) -> str:
    await charge(5)
    await sleep("cooling off", timedelta(days=30))
    try:
        return await ship.submit(item)
    except TaskFailed:
        await refund(5)
        raise


@app.workflow
async def claim() -> str:
    return await receive("who", str) + await pay_out()


@app.task
def tell(task_id: str) -> None:
    claim.handle(task_id).send("who", "Ada: ")


@news.subscribe(each="machine")
async def listen(event: str) -> None:
    heard.append(event)


@pytest.fixture
def submitted():
    return add.submit(3, 4)


@pytest.mark.quick
def test_a_plain_function_runs_in_memory_whatever_store_the_app_names(converge_sandbox):
    assert app.run(add.submit(2, 3)) == 5


@pytest.mark.parametrize("again", range(2))
def test_each_test_has_an_empty_store_before_its_other_fixtures(submitted, converge_sandbox, again):
    assert [task.id for task in app.tasks.list_tasks()] == [submitted.id]
    assert app.run(submitted) == 7


def test_the_clock_goes_on_from_one_run_to_the_next(converge_sandbox):
    began = time.time()
    assert [app.run(order.submit("tea")) for _ in range(2)] == ["shipped"] * 2
    assert time.time() - began == pytest.approx(60 * DAY, abs=10)


def test_a_deadline_from_the_real_clock_is_as_far_away_in_virtual_time(converge_sandbox):
    began = time.time()
    with pytest.raises(TaskFailed, match="deadline"):
        app.run(order.options(deadline=datetime.now(UTC) + timedelta(days=2)).submit("tea"))
    assert time.time() - began == pytest.approx(2 * DAY, abs=600)


@pytest.mark.quick
async def test_events_and_approvals_reach_a_task_after_days(converge_sandbox):
    handle = claim.submit()
    async with app:
        await asyncio.sleep(3 * DAY)
        await tell.submit(handle.id)
        await news.publish("hello")
        await asyncio.sleep(3600)
        approvals = Approvals(app.tasks.store)
        approvals.approve(approvals.waiting()[0].id, by="carol")
        assert (await handle, heard[-1]) == ("Ada: paid", "hello")


@pytest.mark.quick
async def test_a_schedule_a_pool_and_a_model_work_in_an_app_that_the_test_makes(converge_sandbox, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:/nowhere/real.db")
    own, days = App(transport="store"), []

    @own.every("0 9 * * *")
    def daily() -> None:
        days.append(time.gmtime(time.time())[3:6])

    @tool
    async def price(item: str) -> int:
        """The price of an item."""
        return 4

    def reply(messages):
        call = Reply("", (ToolCall("1", "price", {"item": "tea"}),))
        return messages[-1].content if messages[-1].role == "tool" else call

    class Voter(Member):
        def vote(self, question, options):
            return "yes"

    clerk = own.add("clerk", LLMAgent, ScriptedProvider(reply), tools=[price], result=int)
    board = own.pool("board", governance="democratic")
    board.add(own.add("voter", Voter))
    async with own:
        await asyncio.sleep(5 * DAY)
        assert await clerk.submit("How much is tea?") == 4
        assert await board.vote("Go on?", ["yes", "no"]) == "yes"
    assert days == [(9, 0, 0)] * 5


def test_a_wait_that_never_ends_says_what_is_missing(converge_sandbox):
    with pytest.raises(RuntimeError, match="still waits after 5 virtual years; claim waits for the event 'who'"):
        app.run(claim.submit())


def test_what_cannot_work_in_virtual_time_says_why(converge_sandbox):
    with pytest.raises(RuntimeError, match="connections and child processes do not work in virtual time"):
        app.run(asyncio.open_connection(sock=(unused := socket.socket())))
    unused.close()


PROJECT = {
    "converge.toml": '[store]\nuse = "sqlite"\npath = "real.db"\n[transport]\nuse = "store"\n',
    "jobs.py": """
from converge.app import App, sleep
app = App()
@app.workflow
async def remind() -> str:
    await sleep("wait", 30 * 86_400)
    return "sent"
""",
    "test_jobs.py": """
import asyncio, sys, time
import pytest
from jobs import app, remind
REAL = time.time, asyncio.run

def test_before():
    assert "converge.testing._sandbox" not in sys.modules
    remind.submit()

class TestInside:
    @pytest.mark.asyncio
    async def test_async(self, converge_sandbox):
        assert app.tasks.list_tasks() == []
        async with app:
            assert await remind.submit() == "sent"

@pytest.mark.xfail(strict=True)
async def test_failing(converge_sandbox):
    assert await remind.submit()

def test_too_late(request):
    with pytest.raises(pytest.fail.Exception, match="before the test starts"):
        request.getfixturevalue("converge_sandbox")

def test_after():
    assert (time.time, asyncio.run) == REAL
    assert app.tasks.store.shared and len(app.tasks.list_tasks()) == 1
""",
}


@pytest.mark.parametrize("plugins", [["-p", "no:asyncio"], pytest.param([], marks=pytest.mark.soak)])
def test_only_the_tests_that_ask_for_it_change_their_store(tmp_path, plugins, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "converge.toml")
    for name, text in PROJECT.items():
        (tmp_path / name).write_text(text)
    unused = [f"-pno:{name}" for name in ("anyio", "hypothesispytest", "langsmith_plugin", "xdist", "cacheprovider")]
    command = [sys.executable, "-m", "pytest", "-q", *plugins, *unused]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "4 passed, 1 xfailed" in ended.stdout, ended.stdout + ended.stderr


HIDDEN_REFUSAL = """
import asyncio, contextlib, socket

async def test_it(converge_sandbox):
    with socket.socket() as unused, contextlib.suppress(RuntimeError):
        await asyncio.open_connection(sock=unused)
    raise ConnectionError("Connection error.")
"""


def test_a_failed_test_names_the_sandbox_although_a_library_hides_its_refusal(tmp_path):
    (tmp_path / "test_hidden.py").write_text(HIDDEN_REFUSAL)
    command = [sys.executable, "-m", "pytest", "-q", "-pconverge.testing._pytest_plugin", "--disable-plugin-autoload"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "converge_sandbox has refused a connection" in ended.stdout, ended.stdout + ended.stderr


WIDE_FIXTURE = """
import pytest
from converge.app import App

app = App("sqlite:real.db")

@app.task
async def add() -> None: ...

@pytest.fixture(scope="module")
def seeded():
    add.submit()

def test_it(seeded, converge_sandbox): ...
"""


@pytest.mark.soak
def test_a_fixture_of_a_wider_scope_cannot_submit_to_the_real_store(tmp_path):
    (tmp_path / "test_wide.py").write_text(WIDE_FIXTURE)
    command = [sys.executable, "-m", "pytest", "-q", "-pconverge.testing._pytest_plugin", "--disable-plugin-autoload"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "the fixture seeded submits tasks" in ended.stdout, ended.stdout + ended.stderr
    assert not (tmp_path / "real.db").exists()


@pytest.mark.parametrize(("skips", "runs"), [(False, 3), (True, 0)])
async def test_schedules_can_be_skipped(converge_sandbox, skips, runs):
    own, times = App(), []

    @own.every("@daily")
    async def tick() -> None:
        times.append(1)

    if skips:
        converge_sandbox.skip_schedules()
    async with own:
        await asyncio.sleep(3 * 86_400)
    assert len(times) == runs


# -- crashes


@pytest.mark.quick
def test_correct_code_survives_a_crash_at_each_step_sleep_and_subtask(converge_sandbox):
    def scenario():
        ledger.clear()
        assert app.run(order.submit("tea")) == "shipped"
        assert [*ledger.values()] == [5, 0]

    assert converge_sandbox.crash_at_every_step(scenario) == [
        "order crashed before the step 'charge'",
        "order crashed after the step 'charge', before its record",
        "order crashed before the sleep 'cooling off'",
        "order crashed after the sleep 'cooling off', before its record",
        "order crashed before the subtask 'ship'",
        "ship crashed before its result was stored",
        "order crashed after the subtask 'ship', before its record",
        "order crashed before its result was stored",
    ]


@pytest.mark.soak
def test_compensation_survives_each_crash(converge_sandbox):
    reasons = []

    async def scenario():
        ledger.clear()
        async with app:
            with pytest.raises(TaskFailed, match="refund ran after a failure") as failed:
                await order.submit("ice")
        assert [*ledger.values()] == [5, -5]
        reasons.append(failed.value.reason)

    crashes = converge_sandbox.crash_at_every_step(scenario)
    assert "order crashed after the step 'refund', before its record" in crashes
    # After this crash, the next attempt finds the possible refund in the journal, and stops before it meets the error.
    runs = zip(["no crash", *crashes], reasons, strict=True)
    assert [crash for crash, reason in runs if "melted" not in reason] == [
        "order crashed before its failure was stored"
    ]


@pytest.mark.soak
def test_the_cleanup_after_a_cancel_survives_each_crash(converge_sandbox):
    own = App()

    @own.workflow
    async def booking() -> None:
        try:
            await charge(5)
            await sleep("stay", DAY)
        finally:
            await refund(5)

    async def scenario():
        ledger.clear()
        async with own:
            handle = await booking.submit().stored()
            await asyncio.sleep(60)
            handle.cancel()
            await asyncio.sleep(600)
        assert [*ledger.values()] == [5, -5]

    assert "booking crashed before its result was stored" in converge_sandbox.crash_at_every_step(scenario)


@pytest.mark.soak
def test_branches_timeouts_and_restarts_survive_each_crash(converge_sandbox):
    own = App()

    @own.workflow(concurrency=1)
    async def rounds(left: int) -> None:
        try:
            await asyncio.gather(charge(1), charge(2))
            with pytest.raises(TimeoutError):
                await receive("stop", timeout=DAY)
        finally:
            await charge(3)
        if left:
            await restart(left - 1)

    def scenario():
        ledger.clear()
        own.run(rounds.submit(1))
        assert sorted(ledger.values()) == [1, 1, 2, 2, 3, 3]

    assert len(converge_sandbox.crash_at_every_step(scenario)) == 17


def planted(fault):
    """Return a scenario of an order with this fault."""
    own, effects = App(), {}

    def apply(name):
        effects.setdefault(uuid.uuid4() if fault == name else current_call().once_key, name)

    @own.step
    async def take(reference: float) -> None:
        apply("take")

    @own.step
    async def give_back() -> None:
        apply("give_back")

    @own.step
    async def note() -> None:
        pass

    @own.task
    async def pack() -> None:
        apply("pack")
        raise ValueError("no box")

    @own.workflow
    async def buy() -> None:
        await take({"random": random.random(), "clock": time.time()}.get(fault, 0.0))
        if fault == "state" and len(effects) == 1:
            await note()
        await sleep("pause", 0.5)
        try:
            await pack.submit()
        except TaskFailed:
            await give_back()
        if fault == "body":
            effects[uuid.uuid4()] = "mail"

    def scenario():
        effects.clear()
        own.run(buy.submit())
        assert len(effects) == len({*effects.values()}), "an effect was repeated"

    return scenario


@pytest.mark.parametrize(
    ("fault", "error", "point"),
    [
        ("take", "an effect was repeated", "buy crashed after the step 'take', before its record"),
        ("pack", "an effect was repeated", "pack crashed before its failure"),
        ("give_back", "an effect was repeated", "buy crashed after the step 'give_back', before its record"),
        ("body", "an effect was repeated", "buy crashed before its result"),
        ("random", "left out the step 'take' or gave it other arguments", "buy crashed after the step 'take'"),
        ("clock", "left out the step 'take' or gave it other arguments", "buy crashed after the step 'take'"),
        ("state", "left out the step 'note'", "buy crashed"),
    ],
)
@pytest.mark.soak
def test_a_planted_fault_is_found_and_its_step_is_named(converge_sandbox, fault, error, point):
    with pytest.raises(AssertionError, match=error) as raised:
        converge_sandbox.crash_at_every_step(planted(fault))
    assert raised.value.__notes__[0].startswith(f"In this run, {point}")


def test_a_scenario_that_tests_nothing_is_refused(converge_sandbox):
    items = ["tea"]
    with pytest.raises(AssertionError, match="ran no task"):
        converge_sandbox.crash_at_every_step(lambda: None)
    with pytest.raises(AssertionError, match="another path than in its first run"):
        converge_sandbox.crash_at_every_step(lambda: items and app.run(ship.submit(items.pop())))


async def test_an_async_test_cannot_stage_crashes(converge_sandbox):
    with pytest.raises(RuntimeError, match="a test that is not `async def`"):
        converge_sandbox.crash_at_every_step(print)


def test_a_list_of_replies_that_a_replay_uses_up_says_to_script_a_function(converge_sandbox):
    def scenario(script):
        own = App()
        assert own.run(own.add("clerk", LLMAgent, ScriptedProvider(script), result=int).submit("Tea?")) == 4

    with pytest.raises(TaskFailed, match="as in crash_at_every_step, give ScriptedProvider a function"):
        converge_sandbox.crash_at_every_step(lambda: scenario(["4"]))
    with pytest.raises(AssertionError, match="asks the model again, so script it with a function"):
        converge_sandbox.crash_at_every_step(lambda: scenario(["4", "5"]))
    assert converge_sandbox.crash_at_every_step(lambda: scenario(lambda _: "4"))


def test_an_auction_without_bidders_fails_the_test_and_names_the_cure(converge_sandbox):
    app = App()
    fleet = app.pool("fleet")

    @app.workflow
    async def ship() -> None:
        await fleet.auction("books")

    with pytest.raises(TaskFailed, match=r"no members who could bid.*add them with app\.add"):
        app.run(ship.submit())


IDLE_APP, USED_APP = App(MemoryStore()), App(MemoryStore())
REAL_STORES = {app: (app._client.app_store, app.tasks.store) for app in (IDLE_APP, USED_APP)}


def test_only_the_apps_that_a_test_uses_are_taken(converge_sandbox):
    assert USED_APP.tasks.store is not REAL_STORES[USED_APP][1]
    # Not through the app, since that would be a use.
    holder, real_store = REAL_STORES[IDLE_APP]
    assert holder.store is real_store
