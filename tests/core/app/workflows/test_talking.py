"""`set_state` and `answer`."""

import asyncio
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import pytest

from converge.app import AnswerFailed, App, answer, current_call, receive, set_state
from converge.coordination.errors import UnknownTask
from converge.coordination.task_io import ask_task, awaited_events
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import virtual

shop = workflow_shop.shop


@dataclass
class Parcel:
    city: str
    day: date | None = None


def orders(store=None):
    app = App(store)
    shipped = {}

    @app.step
    async def ship(parcel: Parcel) -> None:
        shipped[current_call().once_key] = parcel.city

    @app.workflow
    async def order(parcel: Parcel) -> None:
        def move(new: Parcel) -> Parcel:
            nonlocal parcel
            if not new.city:
                raise ValueError("a city is needed")
            old = parcel
            parcel = new
            return old

        try:
            while True:
                await set_state(parcel)
                await answer("move", move, timeout=3600)
        except TimeoutError:
            await ship(parcel)
            await set_state("shipped")

    return app, order, shipped


@pytest.mark.quick
def test_a_workflow_is_asked_and_changed_wherever_it_crashes(converge_sandbox):
    app, order, shipped = orders()
    rome = Parcel("Rome", date(2030, 1, 2))

    async def scenario():
        shipped.clear()
        async with app:
            handle = order.submit(Parcel("Oslo"))
            assert handle.state() is None
            assert await handle.ask("move", rome, returning=Parcel) == Parcel("Oslo")
            assert handle.state(Parcel) == rome
            with pytest.raises(ValueError, match=r"^a city is needed$"):
                await handle.ask("move", Parcel(""))
            assert handle.state() == {"city": "Rome", "day": "2030-01-02"}
            await handle
            assert (handle.state(), [*shipped.values()]) == ("shipped", ["Rome"])
            with pytest.raises(ValueError, match="ended"):
                await handle.ask("move", rome)

    assert len(converge_sandbox.crash_at_every_step(scenario)) >= 9


@pytest.mark.quick
def test_many_callers_get_their_own_replies_and_forget_leaves_nothing(tmp_path):
    app, order, _ = orders(f"sqlite:{tmp_path / 'shop.db'}")

    async def main():
        handle = order.submit(Parcel("0"))
        assert handle.state() is None
        replies = await asyncio.gather(*(handle.ask("move", Parcel(city)) for city in "123456"))
        return handle.id, [reply["city"] for reply in replies]

    task_id, old_cities = app.run(main())
    assert sorted([*old_cities, order.handle(task_id).state(Parcel).city]) == [*"0123456"]
    app.tasks.cancel_task(task_id)
    app.tasks.forget(task_id)
    assert app.tasks.store.list("event:") == []
    with pytest.raises(UnknownTask):
        order.handle(task_id).state()


@pytest.mark.parametrize(
    ("arguments", "problem"), [((), "missing a required argument"), ((1, 2), "too many"), ((7,), "new: Expected")]
)
@virtual
async def test_invalid_arguments_fail_the_caller_alone(arguments, problem):
    app, order, _ = orders()
    async with app:
        handle = order.submit(Parcel("Oslo"))
        with pytest.raises(TypeError, match=f"invalid arguments for 'move': {problem}"):
            await handle.ask("move", *arguments)
        await handle.send("move", "an event is no question")
        assert (await handle.ask("move", Parcel("Rome")))["city"] == "Oslo"
        with pytest.raises(TypeError, match="is not a valid int"):
            handle.state(int)
        await asyncio.sleep(5)
        assert awaited_events(app.tasks, handle.id) == []


@virtual
async def test_json_arguments_go_by_name_or_place_and_keep_their_digits():
    app = App()

    def add(price: Decimal, tip: int = 0) -> str:
        return str(price + tip)

    @app.workflow
    async def till() -> None:
        while await answer("add", add):
            pass

    price = Decimal("0.12345678901234567890")
    async with app:
        task_id = till.submit().id
        for arguments in ([price, 1], {"tip": 1, "price": price}):
            assert await ask_task(app.tasks, task_id, "add", arguments) == {
                "status": "answered",
                "value": str(price + 1),
            }
        assert (await ask_task(app.tasks, task_id, "add", {"cost": 1}))["status"] == "invalid"


@virtual
async def test_after_a_timeout_the_key_gets_the_reply_and_asks_once(shop):
    shop.start("await sleep('s', 100)\nwhile True: await answer('pay', pay)")
    async with shop.module.app.workers():
        with pytest.raises(TimeoutError, match="ask again with the key 'k'"):
            await shop.handle.ask("pay", "a", key="k")
        assert [await shop.handle.ask("pay", "a", key="k") for _ in range(2)] == [1, 1]
        await asyncio.sleep(5)
        assert "the question 'pay'" in shop.why()
    assert shop.world.effects == "pay:a"


@virtual
async def test_an_error_reaches_both_sides_and_a_retry_answers(shop):
    shop.start("await answer('pay', lambda: pay())")
    shop.world.failures["pay"] = 1
    first = shop.handle
    async with shop.module.app.workers():
        with pytest.raises(AnswerFailed, match="ConnectionRefusedError"):
            await first.ask("pay", key="k")
        await asyncio.sleep(1)
        shop.retry()
        await asyncio.sleep(1)
        assert await first.ask("pay", key="k") == 2


@virtual
async def test_a_question_that_ends_the_workflow_gets_its_reply(shop):
    shop.start("stop = asyncio.Event()\nasyncio.create_task(answer('stop', stop.set))\nawait stop.wait()\nreturn 1")
    async with shop.module.app.workers():
        unanswered = asyncio.create_task(shop.handle.ask("other"))
        await asyncio.sleep(5)
        assert await shop.handle.ask("stop") is None
        with pytest.raises(ValueError, match="without answering 'other'"):
            await unanswered


@virtual
async def test_a_deploy_may_add_a_state_to_a_line_that_was_passed(shop):
    text = "+ await set_state(1)\n  await pay()\n+ await set_state(2)\n  await sleep('s', 100)"
    shop.start(text)
    await shop.work()
    shop.edit(text)
    await shop.work(200)
    assert (shop.handle.state(), shop.world.effects) == (2, "pay")


@virtual
async def test_a_replay_does_not_show_an_earlier_state(shop):
    shop.start("for day in range(3):\n    await set_state(day)\n    await receive('next')")
    await shop.handle.send("next")
    await shop.work()
    await shop.handle.send("next")
    (key,) = (key for key in shop.store.list("event:") if key.endswith(":state"))
    assert {records[key]["value"] for records in await shop.states_after_each_write()} == {1, 2}


@virtual
async def test_the_state_follows_a_failure_a_retry_and_a_cancel_but_not_parking(shop):
    shop.start(
        "await set_state('open')\ntry:\n    await pay()\n    await receive('x')\nfinally: await set_state('over')"
    )
    shop.world.failures["pay"] = 1
    first = shop.handle
    states = []
    for action in (tuple, shop.retry, shop.cancel):
        action()
        await shop.work(60)
        states.append(first.state())
    assert states == ["over", "open", "over"]


def test_a_step_finds_the_state_stored_and_bad_states_are_refused(tmp_path):
    app = App(f"sqlite:{tmp_path / 'shop.db'}")

    @app.step
    async def look() -> int:
        with pytest.raises(RuntimeError, match="outside of its steps"):
            await set_state(0)
        return job.handle(current_call().task_id).state()

    @app.workflow
    async def job() -> list[int]:
        with pytest.raises(ValueError, match="the state takes"):
            await set_state("x" * 300_000)
        with pytest.raises(TypeError, match="the state must be"):
            await set_state(receive)
        seen = []
        for number in range(3):
            await set_state(number)
            seen.append(await look())
        return seen

    assert app.run(job.submit()) == [0, 1, 2]


@pytest.mark.quick
@virtual
async def test_a_step_can_refuse(shop):
    step = "@app.step\nasync def price(): raise ValueError('sorry: sold out')\n---\n"
    shop.start(step + "a = await answer('add', lambda: price())")
    async with shop.module.app.workers():
        with pytest.raises(ValueError, match=r"^sorry: sold out$"):
            await shop.handle.ask("add")
    assert shop.steps()[0] == ("add", "refused")
    assert await shop.finish() == {"a": False}


@pytest.mark.parametrize(
    ("city", "problem"), [("Rome", "does not accept a question 'move'"), ("Atlantis", "accepts a question 'move'")]
)
@virtual
async def test_a_deploy_that_would_reverse_a_reply_does_not_fit(shop, city, problem):
    text = """
      def move(city):
    -     if city == 'Atlantis': raise ValueError
    +     if city == 'Rome': raise ValueError
      a = await answer('move', move)
    """
    shop.start(text)
    async with shop.module.app.workers():
        await ask_task(shop.tasks, shop.task_id, "move", [city])
        await asyncio.sleep(1)
    shop.edit(text)
    await shop.handle.send("go")
    await shop.work(10)
    assert f"Waits for code that fits it: this code {problem}" in shop.why()
    shop.retry(changed=True)
    assert await shop.finish() == {"a": city == "Atlantis"}
