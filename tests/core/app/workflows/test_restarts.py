"""`restart` in a session, and beside the functions of `answer`."""

import asyncio
import time
from dataclasses import dataclass

import pytest

from converge.app import AnswerFailed, App, answer, current_call, current_journal, receive, restart, set_state, sleep
from tests.core.app.workflows.durable_programs import virtual


@pytest.mark.quick
@pytest.mark.parametrize("if_busy", ["wait", "replace"])
@virtual
async def test_a_restart_keeps_its_turn_and_loads_what_earlier_tasks_have_saved(if_busy):
    app, loaded = App(), {}

    @app.workflow
    async def plan(name: str, month: int = 1) -> None:
        loaded[f"{name}{month}"] = await current_journal().load_session()
        await current_journal().save_session(f"{name}{month}")
        await sleep("month", 60)
        if month < 3:
            await restart(name, month + 1)

    async with app:
        first = plan.options(session="ann").submit("a")
        await asyncio.sleep(70)
        await asyncio.gather(first, plan.options(session="ann", if_busy=if_busy).submit("b"))
    assert [*loaded.items()] == [("a1", None), ("a2", None), ("a3", None), ("b1", "a3"), ("b2", "a3"), ("b3", "a3")]


@dataclass
class Account:
    euros: int = 0


def wallets(*, pause=0, end="restart"):
    """Return an app, its workflow and the charges. A deposit takes 4 s, and `pause` more without a worker."""
    app, charged = App(), {}

    @app.step
    async def charge(euros: int) -> None:
        charged[current_call().once_key] = euros
        await asyncio.sleep(4)

    @app.workflow
    async def wallet(account: Account) -> None:
        lock = asyncio.Lock()

        async def deposit(euros: int) -> int:
            await charge(euros)
            await sleep("clearing", pause)
            async with lock:
                account.euros += euros
            if end == "restart in the answer":
                await restart(account)
            return account.euros

        async def take_deposits() -> None:
            while True:
                await set_state(account.euros)
                await answer("deposit", deposit)

        async with asyncio.TaskGroup() if end == "restart in the answer" else asyncio.timeout(None) as group:
            door = (group if end == "restart in the answer" else asyncio).create_task(take_deposits())
            await receive("close", bool)
        match end:
            case "return":
                return
            case "fail":
                raise OSError("broken")
            case "cancel the function":
                door.cancel()
                await receive("never")
            case "restart with the lock":
                await lock.acquire()
        await restart(account)

    return app, wallet, charged


async def close_during_deposits(wallet, *amounts):
    handle = await wallet.submit(Account()).stored()
    asking = []
    for euros in amounts:
        asking.append(asyncio.ensure_future(handle.ask("deposit", euros, timeout=1_000)))
        await asyncio.sleep(0.5)
    await handle.send("close", True)
    return handle, await asyncio.gather(*asking, return_exceptions=True)


@pytest.mark.parametrize("pause", [0, 100])
@virtual
async def test_a_restart_waits_for_an_answer_and_leaves_later_questions_to_the_next_round(pause):
    app, wallet, charged = wallets(pause=pause)
    async with app:
        handle, replies = await close_during_deposits(wallet, 70, 5)
        assert (replies, handle.state(), [*charged.values()]) == ([70, 75], 75, [70, 5])
        events = app.tasks._tasks.read_existing(handle.id)[0].events()
        (restarted,) = [event for event in events if event.event == "restarted"]
        assert restarted.at < time.time() - 4


def test_no_crash_makes_a_restart_lose_an_answer(converge_sandbox):
    app, wallet, charged = wallets()

    async def scenario():
        charged.clear()
        async with app:
            handle, replies = await close_during_deposits(wallet, 70)
            assert (replies, await handle.ask("deposit", 5, timeout=1_000)) == ([70], 75)
            assert [*charged.values()] == [70, 5]
            handle.cancel()

    assert converge_sandbox.crash_at_every_step(scenario)


@pytest.mark.parametrize(
    ("end", "error", "text"),
    [
        ("return", ValueError, "without answering"),
        ("fail", ValueError, "without answering"),
        ("cancel the function", AnswerFailed, "cut off, as the workflow has cancelled it"),
        ("restart with the lock", AnswerFailed, "cut off, as the workflow has restarted"),
        ("restart in the answer", AnswerFailed, "cut off, as the workflow has restarted"),
    ],
)
@virtual
async def test_the_caller_of_an_answer_that_is_cut_off_is_told_at_once(end, error, text):
    app, wallet, _ = wallets(end=end)
    async with app, asyncio.timeout(10):
        _, (reply,) = await close_during_deposits(wallet, 70)
    assert isinstance(reply, error)
    assert text in str(reply)


def months(form):
    """Return an app, and a workflow whose second month returns the euros that it began with. A deposit takes 4 s."""
    app = App()

    @app.step
    async def charge() -> None:
        await asyncio.sleep(4)

    @app.workflow
    async def month(account: Account, euros: int = 0, deposits: list[int] | None = None, is_last: bool = False) -> int:
        deposits = deposits or []
        if is_last:
            return account.euros + euros
        apart = Slotted()

        async def deposit(more: int) -> None:
            nonlocal account, euros
            if form == "before the restart":
                euros += more
            await charge()
            match form:
                case "number" | "number beside a list":
                    euros += more
                    deposits.append(more)
                case "new object":
                    account = Account(account.euros + more)
                case "field":
                    apart.euros += more
                case "object" | "copy" | "in finally":
                    account.euros += more

        door = asyncio.create_task(answer("deposit", deposit))
        await receive("close", bool)
        try:
            match form:
                case "number beside a list":
                    await restart(Account(), euros, deposits, is_last=True)
                case "number" | "before the restart" | "no change":
                    await restart(Account(), euros, is_last=True)
                case "field":
                    await restart(Account(), apart.euros, is_last=True)
                case "copy":
                    await restart(Account(account.euros), is_last=True)
                case _:
                    await restart(account, is_last=True)
        finally:
            if form == "in finally":
                await door

    return app, month


@dataclass(slots=True)
class Slotted:
    euros: int = 0


async def deposit_at_the_end_of(month, *, after_closing=False):
    """Return the reply to a deposit of 70, and the euros of the next month."""
    handle = await month.submit(Account()).stored()
    if after_closing:
        await handle.send("close", True)
        await asyncio.sleep(1)
    asking = asyncio.ensure_future(handle.ask("deposit", 70, timeout=1_000))
    if not after_closing:
        await asyncio.sleep(1)
        await handle.send("close", True)
    return await asyncio.gather(asking, handle, return_exceptions=True)


@pytest.mark.parametrize("form", ["number", "number beside a list", "new object", "field", "copy", "in finally"])
@virtual
async def test_the_caller_gets_an_error_if_a_restart_drops_its_change(form, caplog):
    app, month = months(form)
    async with app:
        reply, euros = await deposit_at_the_end_of(month, after_closing=form == "in finally")
    assert (type(reply), euros) == (AnswerFailed, 0)
    assert "has restarted without a change that the answer to 'deposit' made" in str(reply)
    assert "in a mutable argument, such as a dataclass" in caplog.text


@pytest.mark.parametrize(("form", "euros"), [("object", 70), ("before the restart", 70), ("no change", 0)])
@virtual
async def test_the_caller_gets_its_reply_if_a_restart_drops_nothing(form, euros, caplog):
    app, month = months(form)
    async with app:
        assert await deposit_at_the_end_of(month) == [None, euros]
    assert "mutable" not in caplog.text


def test_no_crash_confirms_a_change_that_a_restart_drops(converge_sandbox):
    app, month = months("number")

    async def scenario():
        async with app:
            reply, euros = await deposit_at_the_end_of(month)
        assert (type(reply), euros) in ((AnswerFailed, 0), (type(None), 70))

    assert converge_sandbox.crash_at_every_step(scenario)


@virtual
async def test_a_restart_that_was_cancelled_fails_no_caller():
    app = App()

    @app.workflow
    async def counter(count: int = 0) -> int:
        async def add() -> None:
            nonlocal count
            await sleep("slow", 50)
            count += 1

        door = asyncio.create_task(answer("add", add))
        await receive("close", bool)
        restarting = asyncio.create_task(restart(count))
        await sleep("patience", 5)
        restarting.cancel()
        await door
        return count

    async with app:
        handle = await counter.submit().stored()
        asking = asyncio.ensure_future(handle.ask("add"))
        await asyncio.sleep(1)
        await handle.send("close", True)
        assert await asyncio.gather(asking, handle) == [None, 1]
