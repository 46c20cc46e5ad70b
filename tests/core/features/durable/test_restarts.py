"""`restart` in a session, and beside the functions of `answer`."""

import asyncio
import time
from dataclasses import dataclass

import pytest

from converge.app import AnswerFailed, App, answer, current_call, current_journal, receive, restart, set_state, sleep
from tests.core.features.durable.durable_programs import virtual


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


@virtual
async def test_a_restart_warns_if_its_arguments_cannot_show_the_answer(caplog):
    app = App()

    @app.workflow
    async def counter(count: int = 0) -> None:
        async def add() -> None:
            nonlocal count
            await sleep("slow", 5)
            count += 1

        door = asyncio.create_task(answer("add", add))
        await receive("close", bool)
        await restart(count)
        await door

    async with app:
        handle = await counter.submit().stored()
        asking = asyncio.ensure_future(handle.ask("add"))
        await asyncio.sleep(1)
        await handle.send("close", True)
        await asking
        await asyncio.sleep(1)
    assert "pass that in a mutable object" in caplog.text
