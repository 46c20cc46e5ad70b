"""A budget's refusal is in the log even if the program catches it."""

from contextlib import suppress

import pytest

from converge.app import App, Worker
from converge.extensions.llm import ChatMessage, Guard, OverBudget, Reply, ScriptedProvider
from converge.extensions.llm.adapters import OfferedTools

PROVIDER = ScriptedProvider(lambda _: "Yes.")


async def through_a_provider():
    await PROVIDER.complete([ChatMessage("user", "Hello")])


async def through_a_guard():
    async with Guard().call("m", [], offered=OfferedTools()) as call:
        call.finish(Reply("Yes.", finish="stop"))


async def through_a_blocking_guard():
    with Guard().call("m", [], offered=OfferedTools()) as call:
        call.finish(Reply("Yes.", finish="stop"))


def refusals(caplog):
    return [line for line in caplog.messages if "was refused" in line]


@pytest.mark.parametrize("ask", [through_a_provider, through_a_guard, through_a_blocking_guard])
async def test_the_steps_of_an_attempt_log_one_refusal_among_them(ask, caplog):
    app = App("memory")

    @app.step
    async def try_to_ask() -> bool:
        with suppress(OverBudget):
            await ask()
            return True
        return False

    @app.workflow(budget={"requests": 1})
    async def report() -> list[bool]:
        return [await try_to_ask() for _ in range(3)]

    async with app.workers():
        assert await (handle := report.submit()) == [True, False, False]
    (line,) = refusals(caplog)
    assert line.endswith(f"the budget of task {handle.id} is used up (requests = 1)")


async def test_a_reply_that_the_budget_cuts_off_is_logged(caplog):
    app = App("memory")

    @app.task(budget={"tokens": 10})
    async def write() -> None:
        with suppress(OverBudget):
            async with Guard().call("m", [], offered=OfferedTools()) as call:
                call.finish(Reply("Once upon", finish="length"))

    async with app.workers():
        await write.submit()
    (line,) = refusals(caplog)
    assert line.endswith("it cut off the reply of m")


@pytest.mark.parametrize("ask", [through_a_provider, through_a_guard])
async def test_the_budget_of_a_user_stays_quiet(ask, caplog):
    class Desk(Worker):
        async def work(self, task):
            await ask()
            with pytest.raises(OverBudget) as refusal:
                await ask()
            return str(refusal.value)

    app = App("memory")
    for_ann = app.add("desk", Desk).options(user="ann", budget={"requests": 1, "per": 86_400})
    async with app.workers():
        assert "the task's user is used up" in await for_ann.submit("Hello")
    assert refusals(caplog) == []
