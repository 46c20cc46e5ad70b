"""How the calls and attempts of a workflow end: tries, retries, cancels, restarts and parking."""

import asyncio
import itertools
import socket
from concurrent.futures import Future

import pytest

from converge.app import App, TaskFailed
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import cases, program, virtual
from tests.thorough import examples

shop = workflow_shop.shop


def flaky(options, body="return await world.do('book')"):
    """Return the definitions of a program with the step `book`."""
    return f"@app.step({options})\nasync def book():\n    {body}\n---\n"


# -- steps


@pytest.mark.quick
@virtual
async def test_the_tries_of_a_step_share_a_key_and_a_long_backoff_parks_the_task(shop):
    shop.world.failures["book"] = 2
    shop.start(flaky("retries=2, backoff=100") + "return await book()")
    async with shop.module.app.workers():
        await asyncio.sleep(5)
        assert (shop.state, shop.world.effects) == ("pending", "book")
    assert await shop.finish() == 3
    first, second = (later - earlier for earlier, later in itertools.pairwise(shop.world.times))
    assert 100 <= first <= 151
    assert 200 <= second <= 301
    assert len(shop.world.keys_of("book")) == 1


@virtual
async def test_a_stop_uses_up_no_try_and_gives_none_back(shop):
    shop.world.seconds["book"] = 5
    shop.start(flaky("retries=1, backoff=10, timeout=2") + "await book()")
    await shop.work(1)
    await shop.work(3)
    error = await shop.fail("book failed: TimeoutError: timed out after 2 s")
    assert (shop.world.effects, error.raised(TimeoutError)) == ("book book book", True)


@pytest.mark.parametrize("decorator", ["@app.workflow", "@app.task"])
@cases(("ending", "tries"), {"GiveUp": ("GiveUp", 1), "another error": ("ValueError", 3)}, 2)
@virtual
async def test_only_giving_up_ends_the_tries_early(shop, decorator, ending, tries):
    source = program(flaky("retries=2", f"await world.do('book'); raise {ending}('no')") + "await book()")
    shop.deploy(source.replace("@app.workflow", decorator))
    shop.task_id = shop.module.job.submit().id
    async with shop.module.app.workers():
        with pytest.raises(TaskFailed, match=r"\bno$"):
            await shop.handle
    assert (len(shop.world.labels), len(shop.world.keys_of("book"))) == (tries, 1)


def test_bad_options_of_a_step_are_refused():
    async def book() -> None:
        pass

    bad = {"retries": [-1, 1.5, True], "backoff": [-1, "1", float("nan")], "timeout": [0, float("inf")]}
    for option, values in bad.items():
        for value in values:
            with pytest.raises(ValueError, match=f"book: {option} must"):
                App().step(**{option: value})(book)


@virtual
async def test_the_type_of_a_failure_can_be_tested_in_the_first_run_and_in_a_replay(shop):
    shop.world.failures["pay"] = 1
    shop.world.answers = []
    shop.start("""
        try:
            await pay()
        except TaskFailed as failed:
            world.answers += [[*map(failed.raised, [ConnectionRefusedError, OSError, (KeyError, OSError), KeyError])]]
    """)
    await shop.work()
    await shop.finish()
    assert (shop.world.answers, shop.world.effects) == ([[True, True, True, False]] * 2, "pay")


@cases(
    ("body", "effects"),
    {
        "finally": ("try: await book()\nfinally: await mail()", "book book mail"),
        "except Exception": ("try: await book()\nexcept Exception: await mail()", "book book"),
        "a sibling finishes": ("await gather(ship(), book())", "ship book book"),
        "except Retry": ("try: await book()\nexcept Retry: await mail()", "book mail"),
    },
    3,
)
@virtual
async def test_the_retry_of_a_step_ends_the_attempt_as_parking_does(shop, body, effects):
    shop.world.seconds["ship"] = 3
    shop.start(flaky("", "await world.do('book')\n    if world.labels.count('book') == 1: raise Retry(1)") + body)
    await shop.finish()
    assert shop.world.effects == effects


RAISE = "for each in found:\n    if isinstance(each, Exception): raise each\n"
FAN_OUTS = {
    "gather": f"found = await gather(*map(pay, range(4)), return_exceptions=True)\n{RAISE}",
    "subtasks": f"""\
@app.task
async def pay(n: int): await world.do("pay", n)
---
found = await gather(*map(pay.submit, range(4)), return_exceptions=True)\n{RAISE}""",
    "semaphore": f"""\
limit = asyncio.Semaphore(2)
async def one(n):
    async with limit: await pay(n)
found = await gather(*map(one, range(4)), return_exceptions=True)\n{RAISE}""",
    "TaskGroup": "async with asyncio.TaskGroup() as group:\n    for n in range(4): group.create_task(pay(n))",
}


@cases("text", FAN_OUTS, 2)
@virtual
async def test_one_retry_repeats_all_failures_of_a_fan_out(shop, text):
    shop.world.failures.update(["pay:0", "pay:1", "pay:3"])
    shop.world.seconds = {"pay:0": 0.5, "pay:1": 0.5, "pay:3": 0.5}
    shop.start(text, "retries=1")
    await shop.finish()
    assert sorted(shop.world.labels) == ["pay:0", "pay:0", "pay:1", "pay:1", "pay:2", "pay:3", "pay:3"]


@cases(
    "body",
    {"timeout": "async with asyncio.timeout(2): await book()", "wait_for": "await asyncio.wait_for(book(), 2)"},
    2,
)
@virtual
async def test_a_retry_tries_anew_after_a_timeout_that_escaped(shop, body):
    shop.start(flaky("", "await asyncio.sleep(5 if await world.do('book') == 1 else 1)") + body, "retries=1")
    await shop.finish()
    assert (shop.world.effects, len(shop.world.keys_of("book"))) == ("book book", 1)


# -- cancels

HOLD = """\
async def hold(name):
    await pay(name)
    try: await receive(name)
    finally: await refund(name)
---
"""
WAIT = "await pay()\ntry: await receive('never')\n"
CLEANUPS = {
    "finally": (f"{WAIT}finally: await refund()", "pay refund"),
    "except": (f"{WAIT}except asyncio.CancelledError:\n    await refund()\n    raise", "pay refund"),
    "generator as manager": (
        """
        @contextlib.asynccontextmanager
        async def paid():
            await pay()
            try: yield
            finally: await refund()
        ---
        async with paid(): await receive("never")""",
        "pay refund",
    ),
    "class as manager": (
        """
        class Paid:
            async def __aenter__(self): await pay()
            async def __aexit__(self, *_): await refund()
        ---
        async with Paid(): await receive("never")""",
        "pay refund",
    ),
    "branches": (f"{HOLD}await gather(hold('a'), hold('b'))", "pay:a pay:b refund:a refund:b"),
    "task that is not awaited": (f"{HOLD}left = asyncio.create_task(hold('a'))", "pay:a refund:a"),
    "sleeps": (f"{WAIT}finally:\n    await sleep('grace', 10)\n    await refund()", "pay refund"),
    "submits": (f"{WAIT}finally:\n    await child.submit()\n    await refund()", "pay child refund"),
    "swallowed": (f"{WAIT}except asyncio.CancelledError: await refund()\nawait ship()", "pay refund"),
    "swallowed without cleanup": (f"{WAIT}except asyncio.CancelledError: pass\nawait ship()", "pay"),
}


async def cancelled(shop, text, options=""):
    """Cancel a task that has been parked, and give its cleanup the time to end."""
    shop.start(text, options)
    await shop.work()
    shop.handle.cancel()
    assert shop.state == "cancelled"
    await shop.work(15)
    assert not shop.tasks.open_among(shop.tasks.find_ids(""))


@pytest.mark.quick
@cases(("text", "effects"), CLEANUPS, 4)
@virtual
async def test_a_cancel_runs_the_cleanup_once_and_nothing_else(shop, text, effects):
    await cancelled(shop, text)
    assert (shop.state, shop.world.effects) == ("cancelled", effects)
    assert not [each.error for each in shop.tasks.list_tasks() if each.state.value == "failed"]


@virtual
async def test_a_cleanup_step_that_fails_gets_the_retries_of_its_task(shop):
    shop.world.failures["refund"] = 1
    await cancelled(shop, f"{WAIT}finally:\n    await alert()\n    await refund()", "retries=1")
    assert (shop.world.effects, len(shop.world.keys_of("refund"))) == ("pay alert refund refund", 1)


@virtual
async def test_a_deadline_runs_the_cleanup(shop):
    shop.start(CLEANUPS["finally"][0], deadline=5)
    await shop.work(10)
    assert (shop.state, shop.world.effects) == ("failed", "pay refund")


@virtual
async def test_a_task_without_cleanup_gets_no_task_for_it(shop):
    await cancelled(shop, f"{WAIT}except TimeoutError: await refund()")
    assert ([each.id for each in shop.tasks.list_tasks()], shop.world.effects) == ([shop.task_id], "pay")


# -- restarts


@pytest.mark.quick
@virtual
async def test_the_handle_key_stream_and_parent_of_a_task_outlast_its_restarts(shop):
    shop.start("""
        @app.workflow
        async def count(turn: int) -> int:
            await emit("turn")
            await pay()
            await sleep("parks", 5)
            return turn if turn == 2 else await restart(turn + 1)
        ---
        a = await count.options(key="k").submit(0)""")
    await shop.handle.send("go")
    async with shop.module.app.workers():
        await asyncio.sleep(7)
        handle = shop.module.count.options(key="k").submit(0)
        assert await shop.handle == {"a": 2}
        assert (await handle, [each async for each in handle.stream()]) == (2, [(n, "turn") for n in (1, 2, 3)])
    assert (len(shop.tasks.list_tasks()), len(shop.world.labels), len(shop.world.keys_of("pay"))) == (2, 3, 3)


@pytest.mark.quick
@cases(
    "more",
    {"a pending receive": "left = asyncio.create_task(receive('m')); await asyncio.sleep(0.5)", "unreceived": "pass"},
    2,
)
@virtual
async def test_events_carry_over_a_restart_in_order(shop, more):
    shop.start(f"""
        await pay(await receive("n"))
        if turn < 2:
            {more}
            await restart(turn + 1)
        await mail(await receive("m"))""")
    for value in "abc":
        await shop.handle.send("n", value)
    await shop.work(5)
    await shop.handle.send("m", "d")
    await shop.finish()
    assert shop.world.effects == "pay:a pay:b pay:c mail:d"


@virtual
async def test_an_event_that_a_pending_receive_has_not_delivered_carries_over(shop):
    shop.start("""
        waiting = asyncio.create_task(receive("n"))
        if turn == 0:
            await restart(1)
        a = await waiting""")
    await shop.handle.send("n", 7)
    assert await shop.finish() == {"a": 7}


@cases(
    ("text", "effects"),
    {
        "finally runs": (
            "try:\n    if turn < 2: await restart(turn + 1)\nfinally: await pay(turn)",
            "pay:0 pay:1 pay:2",
        ),
        "except Exception does not": (
            "try:\n    if not turn: await restart(turn=1)\nexcept Exception: await mail()\nawait pay(turn)",
            "pay:1",
        ),
        "retries come back": (
            "await ship(turn)\nif turn < 2: await restart(turn + 1)",
            "ship:0 ship:0 ship:1 ship:1 ship:2 ship:2",
        ),
        "in a TaskGroup": (
            """
            async def again():
                await pay(turn)
                if turn < 2: await restart(turn + 1)
            async with asyncio.TaskGroup() as group:
                group.create_task(again())
                group.create_task(sleep("beside it", 5))
            await mail(turn)""",
            "pay:0 pay:1 pay:2 mail:2",
        ),
        "in a Worker": (
            """
            class Clerk(Worker):
                durable = True
                async def work(self, task):
                    await pay(turn := task.inputs.get("turn", 0))
                    if turn < 2: await restart(turn=turn + 1)
            clerk = app.add("clerk", Clerk)
            ---
            await clerk.submit("go")""",
            "pay:0 pay:1 pay:2",
        ),
    },
    4,
)
@virtual
async def test_a_restart_leaves_the_function_as_a_return_does(shop, text, effects):
    shop.world.failures.update(["ship:0", "ship:1", "ship:2"])
    shop.start(text, "retries=1")
    await shop.finish()
    assert shop.world.effects == effects


@virtual
async def test_the_journal_stays_small_however_often_a_task_restarts(shop):
    restarts = examples(200)
    shop.start(f"await pay()\nif turn < {restarts}: await restart(turn + 1)")
    async with shop.module.app.workers():
        await asyncio.sleep(10)
    assert 0 < len(shop.store.list("journal")) <= 6
    assert (shop.state, len(shop.world.keys_of("pay"))) == ("pending", restarts + 1)


@virtual
async def test_bad_arguments_of_a_restart_are_refused_at_once(shop):
    shop.start("""
        a = []
        for args, keywords in [(["x"], {}), ([1, 2], {}), ([], {"trun": 1})]:
            try: restart(*args, **keywords)
            except TypeError as error: a.append(str(error))""")
    wrong_type, too_many, unknown = (await shop.finish())["a"]
    assert ("turn" in wrong_type, "too many" in too_many, "trun" in unknown) == (True, True, True)
    with pytest.raises(RuntimeError, match="needs the body of a workflow"):
        shop.module.restart(1)


# -- parking


async def until_parked(shop, effects):
    async with asyncio.timeout(20):
        while len(shop.world.labels) < effects or shop.state != "pending":  # noqa: ASYNC110  # the store has no event
            await asyncio.sleep(0.01)


def beside_a_wait(branch):
    return f"""
        shared = asyncio.Event()
        ---
        async def branch():
            {branch}
        await pay()
        await gather(receive("n"), branch())"""


@cases(
    ("branch", "state"),
    {
        "a global event": ("await shared.wait()", "assigned"),
        "a future of an executor": ("await asyncio.wait([asyncio.wrap_future(world.future)])", "assigned"),
        "its own semaphore": ("await asyncio.Semaphore(0).acquire()", "pending"),
        "its own queue": ("await asyncio.Queue().get()", "pending"),
        "its own group": ("async with asyncio.TaskGroup() as group: group.create_task(receive('m'))", "pending"),
    },
    3,
)
@virtual
async def test_a_task_is_parked_only_if_nothing_outside_it_can_wake_a_branch(shop, branch, state):
    shop.world.future = Future()
    shop.start(beside_a_wait(branch))
    async with shop.module.app.workers():
        await asyncio.sleep(10)
        assert (shop.state, shop.world.effects) == (state, "pay")


@cases(
    "branch",
    {
        "anyio": "async with await anyio.connect_tcp(*world.address) as stream: await pay(len(await stream.receive()))",
        "asyncio": "reader, writer = await asyncio.open_connection(*world.address); "
        "await pay(len(await reader.read(9))); writer.close()",
    },
    2,
)
async def test_a_task_is_not_parked_while_a_branch_reads_a_socket(shop, branch):
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        shop.world.address, loop = server.getsockname(), asyncio.get_running_loop()
        shop.start(beside_a_wait(branch))
        async with shop.module.app.workers():
            with (await loop.sock_accept(server))[0] as peer:
                await asyncio.sleep(0.15)  # a body that only waits is parked after 0.02 s
                assert shop.state == "assigned"
                peer.send(b"abc")
                await until_parked(shop, 2)
    assert shop.world.effects == "pay pay:3"


def test_timeouts_fire_and_races_replay_on_uvloop(shop):
    uvloop = pytest.importorskip("uvloop", reason="it does not run on Windows")

    async def run():
        shop.world.seconds = {"pay:slow": 0.05, "pay:fast": 0.01}
        shop.start("""
            try:
                async with asyncio.timeout(0.1): await receive("n")
            except TimeoutError: await mail("late")
            a = [await each for each in asyncio.as_completed([pay("slow"), pay("fast")])]
            await ship(a[0] == world.labels.index("pay:fast") + 1)""")
        async with shop.module.app.workers():
            await until_parked(shop, 4)
        await shop.handle.send("n")
        await shop.finish()

    uvloop.run(asyncio.wait_for(run(), 20))
    assert sorted(shop.world.labels) == ["mail:late", "pay:fast", "pay:slow", "ship:True"]


UNFINISHED = {
    "cancelled": ("@app.step(compensate=refund)", "pay()"),
    "failed": ("@app.step(compensate=refund)", "pay()"),
    "timed out": ("@app.step(compensate=refund, timeout=0.5)", "pay()"),
    "subtask": ("@app.task(compensate=refund)", "pay.submit()"),
}


@pytest.mark.parametrize("how", UNFINISHED)
@virtual
async def test_a_call_that_was_undone_before_it_had_a_result_gets_a_new_key_too(shop, how):
    decorator, charge = UNFINISHED[how]
    shop.world.failures["pay"], shop.world.seconds["pay"] = how == "failed", 0 if how == "failed" else 100
    shop.start(f"{decorator}\nasync def pay(): await world.do('pay')\n---\nawait {charge}\nawait ship()\nreturn 1")
    async with shop.module.app.workers():
        await asyncio.sleep(1)
        shop.tasks.cancel_task(shop.task_id)
        await asyncio.sleep(60)
    shop.world.seconds.clear()
    shop.retry()
    assert await shop.finish() == 1
    assert (shop.world.effects, len(shop.world.keys_of("pay"))) == ("pay refund pay ship", 2)


@virtual
async def test_a_cleanup_waits_if_its_replay_raises_before_the_place_of_the_cancel(shop):
    shop.start(text := CLEANUPS["finally"][0])
    await shop.work()
    shop.edit("{}['setting']\n" + text)
    shop.cancel()
    await shop.work(10)
    assert shop.world.effects == "pay"
    assert "KeyError: 'setting'" in shop.why("~cleanup")
    shop.edit(text)
    await shop.work(10)
    assert shop.world.effects == "pay refund"
