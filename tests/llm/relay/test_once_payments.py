"""A call of a `once` tool is an inner call: a reworded payment waits for a person."""

import pytest

from converge.app import App, current_call
from converge.extensions.llm import once
from tests.mcp.conftest import eventually


def shop(first_attempt, later_attempts):
    """Return an app, its task that refunds these orders, and the payments by their keys."""
    app = App("memory")
    paid = {}

    async def refund(order: str) -> str:
        paid.setdefault(current_call().once_key, order)
        return "paid"

    @app.task(retries=1, backoff=0)
    async def serve() -> None:
        is_first = current_call().epoch == 1
        for order in first_attempt if is_first else later_attempts:
            await once(refund)(order)
        if is_first:
            raise ConnectionError("the mail server is down")

    return app, serve, paid


@pytest.mark.quick
async def test_a_new_payment_follows_a_stored_one_without_a_stop():
    app, serve, paid = shop(["7"], ["7", "8"])
    async with app:
        await serve.submit()
    assert [*paid.values()] == ["7", "8"]


@pytest.mark.parametrize(("same_as", "payments"), [(1, ["order 7"]), (None, ["order 7", "#7"])])
async def test_a_reworded_payment_waits_for_a_person(same_as, payments):
    app, serve, paid = shop(["order 7"], ["#7"])
    async with app:
        handle = await serve.submit().stored()
        await eventually(lambda: app.tasks._tasks.read_existing(handle.id)[0].is_stopped)
        assert [*paid.values()] == ["order 7"]
        app.tasks.answer_stop(handle.id, same_as=same_as)
        await handle
    assert [*paid.values()] == payments
