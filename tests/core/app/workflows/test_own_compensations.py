"""A compensation that the body has called itself is not owed, and no retry builds on what it has taken back."""

from collections import Counter
from textwrap import indent

import pytest

from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import cases, virtual

shop = workflow_shop.shop

ROOMS = """
@app.step
async def back(room: str, euros: float = 10): await world.do("back", room)
@app.step(compensate=back)
async def book(room: str, nights: int = 1, euros: int = 10) -> int: return await world.do("book", room)
@app.task(compensate=back)
async def rent(room: str): await world.do("book", room)
@app.step
async def drop(result: int | None): await world.do("drop", result)
@app.step(compensate=drop)
async def take() -> int: return await world.do("take")
@app.step
async def ship(): await world.do("ship", has_key=False)
---
"""
FAIL = "\nraise GiveUp('no flight')"
REFUND_IN_EXCEPT = "await book('a')\ntry: await ship()\nexcept TaskFailed: await back('a'); raise"


def balances(shop):
    """Return how often each room is paid for, at a bank that ignores a key which it has seen."""
    paid = Counter()
    for label in dict(zip(shop.world.keys, shop.world.labels, strict=True)).values():
        name, _, room = label.partition(":")
        if name in ("book", "back"):
            paid[room] += 1 if name == "book" else -1
    return dict(paid)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("body", "effects"),
    [
        ("await book('a'); await back('a'); await book('b')", "book:a back:a book:b back:b"),
        ("await book('a', 3); await back(euros=10.0, room='a')", "book:a back:a"),
        ("await book('a'); await back.options(key='k')('a')", "book:a back:a"),
        ("await rent.submit('a'); await back('a')", "book:a back:a"),
        ("await book('a'); await book('a'); await back('a')", "book:a book:a back:a back:a"),
        ("await book('a'); await book('a'); await gather(back('a'), back('a'))", "book:a book:a back:a back:a"),
        ("first = await take(); await take(); await drop(first)", "take take drop:1 drop:2"),
        ("await book('a'); await back('a', 4)", "book:a back:a back:a"),
        ("await back('a'); await book('a')", "back:a book:a back:a"),
    ],
    ids=["changed", "defaults", "a key", "a subtask", "one of two", "both", "by result", "a part", "too early"],
)
@virtual
async def test_a_call_settles_the_newest_earlier_one_with_its_arguments(shop, body, effects):
    shop.start(ROOMS + body + FAIL)
    await shop.work(60)
    assert shop.world.effects == effects


@virtual
async def test_a_cancel_owes_nothing_either_and_the_step_is_shown_as_undone(shop):
    shop.start(ROOMS + "await book('a'); await back('a')")
    await shop.work()
    shop.cancel()
    await shop.work(60)
    assert shop.world.effects == "book:a back:a"
    assert shop.steps()[:2] == [("book", "undone"), ("back", "done")]


@pytest.mark.parametrize("ending", ["fails", "is cancelled"])
@virtual
async def test_a_call_that_has_not_finished_is_repeated_by_the_cleanup_under_its_key(shop, ending):
    if ending == "fails":
        shop.world.failures["back:a"] = 1
    else:
        shop.world.seconds["back:a"] = 5
    shop.start(ROOMS + "await book('a'); await back('a')")
    await shop.work()
    if ending == "is cancelled":
        shop.cancel()
    await shop.work(100)
    assert balances(shop) == {"a": 0}
    assert shop.world.labels.count("back:a") == 2

    shop.retry()
    await shop.finish()
    assert balances(shop) == {"a": 0}


@virtual
async def test_a_retry_replays_a_call_and_its_compensation_that_came_before_the_failure(shop):
    shop.world.failures["ship"] = 1
    shop.start(ROOMS + "await book('a'); await back('a'); await book('b'); await ship()")
    await shop.fail("ship")
    shop.retry()
    await shop.finish()
    assert shop.world.effects == "book:a back:a book:b ship back:b book:b ship"


@cases(
    "body",
    {
        "except": REFUND_IN_EXCEPT,
        "a shield": REFUND_IN_EXCEPT.replace("await back('a')", "await asyncio.shield(back('a'))"),
        "after gather": "await book('a')\n[error] = await gather(ship(), return_exceptions=True)\n"
        "if isinstance(error, Exception): await back('a'); raise error",
    },
)
@pytest.mark.parametrize("options", [None, {}, {"changed": True}, {"redo": ["book"]}], ids=str)
@virtual
async def test_a_retry_books_anew_what_was_taken_back_because_of_the_failure(shop, body, options):
    shop.world.failures["ship"] = 2
    shop.start(ROOMS + body, "retries=2" if options is None else "")
    for _ in range(0 if options is None else 2):
        await shop.work(60)
        assert (shop.state, balances(shop)) == ("failed", {"a": 0})
        shop.retry(**options)
    await shop.finish()
    assert shop.world.effects == "book:a ship back:a book:a ship back:a book:a ship"
    assert balances(shop) == {"a": 1}


@virtual
async def test_a_charge_that_has_failed_and_was_refunded_gets_a_new_key(shop):
    shop.world.failures["book:a"] = 1
    shop.start(ROOMS + "try: await book('a')\nexcept TaskFailed: await back('a'); raise", "retries=1")
    await shop.finish()
    assert balances(shop) == {"a": 1}


@virtual
async def test_no_retry_follows_a_compensation_that_a_handler_has_called_with_other_arguments(shop):
    shop.world.failures["ship"] = 1
    shop.start(ROOMS + REFUND_IN_EXCEPT.replace("back('a')", "back('a', 4)"), "retries=2")
    await shop.fail("back ran after a failure, and may have taken back book")
    await shop.work(60)
    shop.retry()
    await shop.finish()
    assert shop.world.effects == "book:a ship back:a back:a book:a ship"


@pytest.mark.parametrize("ending", ["raise", "return False"])
@virtual
async def test_a_rerun_pays_anew_for_what_an_earlier_run_has_taken_back(shop, ending):
    shop.world.failures["ship"] = 2
    order = indent(REFUND_IN_EXCEPT.replace("raise", ending) + "\nreturn True", "    ")
    caller = "@app.task(retries=2)\nasync def caller(): assert await order.submit()"
    definitions = f"@app.workflow\nasync def order():\n{order}\n{caller}\n---"
    shop.start(ROOMS.replace("---", definitions) + "await caller.submit()")
    await shop.finish()
    assert shop.world.effects == "book:a ship back:a book:a ship back:a book:a ship"
    assert balances(shop) == {"a": 1}


@virtual
async def test_a_retry_finishes_a_refund_that_has_failed_and_then_books_anew(shop):
    shop.world.failures.update(["ship", "back:a"])
    shop.start(ROOMS + REFUND_IN_EXCEPT, "retries=1")
    await shop.finish()
    assert shop.world.effects == "book:a ship back:a back:a book:a ship"
    assert balances(shop) == {"a": 1}


@virtual
async def test_a_restart_carries_only_what_is_owed_and_a_later_round_may_settle_that(shop):
    body = "if not turn:\n    await book('a'); await back('a'); await book('b'); await book('c'); await restart(1)\n"
    shop.start(ROOMS + body + "await back('b')" + FAIL, "on_restart='carry'")
    await shop.work(60)
    assert shop.world.effects == "book:a back:a book:b book:c back:b back:c"
