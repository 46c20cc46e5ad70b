"""No retry builds on a payment that a step in `except` may have taken back."""

import asyncio
import re
from contextlib import suppress

import pytest

from converge.app import App, TaskFailed, current_call, receive
from converge.coordination.errors import InvalidTransition
from converge.extensions.storage.memory import MemoryStore

pytestmark = pytest.mark.timeout(20)


class Shop:
    """Its workflow `sell` charges, ships, and calls `handler` in `except`. The first `outages` shipments fail."""

    def __init__(self, handler, *, retries=0, outages=1, is_charge_keyed=True, does_charge_fail=False):
        self.app = app = App(MemoryStore())
        self.effects = effects = []
        self.keys = []
        self.has_charged = asyncio.Event()

        @app.step
        async def charge(order: str) -> str:
            effects.append("charge")
            if is_charge_keyed:
                self.keys.append(current_call().once_key)
            self.has_charged.set()
            if does_charge_fail and effects.count("charge") == 1:
                raise TimeoutError("the bank has not answered")
            return f"receipt {effects.count('charge')}"

        @app.step
        async def ship(order: str) -> None:
            effects.append("ship")
            if effects.count("ship") <= outages:
                raise ConnectionError("the carrier is closed")

        @app.step
        async def keyed(text: str = "") -> None:
            assert current_call().once_key
            effects.append("keyed")

        @app.step
        async def unkeyed(text: str) -> None:
            effects.append("unkeyed")

        @app.step(harmless=True)
        async def harmless(text: str) -> None:
            assert current_call().once_key
            effects.append("harmless")

        @app.workflow(retries=retries, backoff=0)
        async def sell(order: str, waits: bool = False) -> str:
            receipt = None
            try:
                receipt = await charge(order)
                if waits:
                    await receive("packed")
                await ship(order)
            except BaseException:
                await handler(self, order, receipt)
                raise
            return receipt

        @app.workflow
        async def sell_for(order: str) -> str:
            return await sell.submit(order)

        @app.task
        async def sell_plainly(order: str) -> str:
            return await sell.submit(order)

        self.charge = charge
        self.ship = ship
        self.keyed = keyed
        self.unkeyed = unkeyed
        self.harmless = harmless
        self.sell = sell
        self.sell_for = sell_for
        self.sell_plainly = sell_plainly

    async def failed(self, handle):
        with suppress(TaskFailed):
            await handle
        return handle.id

    def retry(self, task_id, **options):
        return self.sell.handle(self.app.tasks.requeue(task_id, **options))


REFUNDS = {
    "gets the receipt": lambda shop, order, receipt: shop.unkeyed(receipt),
    "reads its key and gets the order": lambda shop, order, receipt: shop.keyed(order),
    "reads its key and gets nothing": lambda shop, order, receipt: shop.keyed(),
}
ALERTS = {
    "reads its key and gets a text": lambda shop, order, receipt: shop.keyed(f"{order} has failed"),
    "gets the order": lambda shop, order, receipt: shop.unkeyed(order),
}
REFUND = REFUNDS["reads its key and gets the order"]
ALERT = ALERTS["gets the order"]


@pytest.mark.parametrize("form", REFUNDS | ALERTS)
@pytest.mark.parametrize("is_charge_keyed", [True, False])
async def test_an_automatic_retry_stops_after_any_step_whatever_it_gets_or_reads(form, is_charge_keyed):
    shop = Shop((REFUNDS | ALERTS)[form], retries=2, is_charge_keyed=is_charge_keyed)
    async with shop.app.workers():
        with pytest.raises(TaskFailed, match=r"the carrier is closed; .*keyed ran .* --redo charge.* --same") as failed:
            await shop.sell.submit("A-7")
    assert shop.effects.count("ship") == 1
    assert failed.value.raised(ConnectionError)
    assert re.search(r"harmless=True .* retries= .* compensate=", failed.value.reason)


async def test_no_retry_asks_about_a_harmless_step():
    shop = Shop(lambda shop, order, receipt: shop.harmless(receipt), retries=1, outages=2)
    async with shop.app.workers():
        assert await shop.retry(await shop.failed(shop.sell.submit("A-7"))) == "receipt 1"
    assert shop.effects == ["charge", "ship", "harmless", "ship", "harmless", "ship"]


async def test_a_charge_that_has_failed_may_have_been_refunded_too():
    shop = Shop(REFUND, retries=1, outages=0, does_charge_fail=True)
    async with shop.app.workers():
        with pytest.raises(TaskFailed, match="--redo charge"):
            await shop.sell.submit("A-7")
    assert shop.effects == ["charge", "keyed"]


@pytest.mark.parametrize("handler", [REFUND, ALERT], ids=["refund", "alert"])
@pytest.mark.parametrize(
    ("answer", "charges"), [({"same": True}, 1), ({"changed": True}, 1), ({"redo": ["charge"]}, 2)], ids=str
)
async def test_a_person_is_always_asked_and_her_answer_counts(handler, answer, charges):
    shop = Shop(handler)
    async with shop.app.workers():
        task_id = await shop.failed(shop.sell.submit("A-7"))
        with pytest.raises(InvalidTransition, match=r"keyed ran after a failure, and may have taken back charge"):
            shop.retry(task_id)
        assert isinstance(shop.app.tasks.requeue_many([task_id])[task_id], InvalidTransition)
        assert await shop.retry(task_id, **answer) == f"receipt {charges}"
    assert len(set(shop.keys)) == charges


async def test_one_answer_holds_for_many_tasks():
    shop = Shop(ALERT, outages=2)
    async with shop.app.workers():
        task_ids = [await shop.failed(shop.sell.submit(order)) for order in "AB"]
        retry_ids = shop.app.tasks.requeue_many(task_ids, same=True).values()
        assert [await shop.sell.handle(retry_id) for retry_id in retry_ids] == ["receipt 1", "receipt 2"]


async def test_nobody_is_asked_if_no_step_has_finished_or_paid():
    shop = Shop(REFUND, retries=1, outages=0, is_charge_keyed=False, does_charge_fail=True)
    async with shop.app.workers():
        assert await shop.sell.submit("A-7") == "receipt 2"


async def test_a_redo_of_another_step_is_no_answer():
    shop = Shop(ALERT)
    async with shop.app.workers():
        task_id = await shop.failed(shop.sell.submit("A-7"))
        with pytest.raises(InvalidTransition, match="--redo charge"):
            shop.retry(task_id, redo=["ship"])
        assert await shop.retry(task_id, redo=["ship"], same=True) == "receipt 1"


async def test_nor_is_a_redo_of_the_step_in_except():
    shop = Shop(REFUND)
    async with shop.app.workers():
        task_id = await shop.failed(shop.sell.submit("A-7"))
        with pytest.raises(InvalidTransition, match="--redo charge"):
            shop.retry(task_id, redo=["keyed"])


async def test_nor_is_a_redo_of_a_payment_that_has_a_compensation():
    shop = Shop(REFUND)

    @shop.app.step
    async def release() -> None: ...

    @shop.app.step(compensate=release)
    async def reserve() -> str:
        return current_call().once_key

    @shop.app.workflow
    async def sell_reserved(order: str) -> str:
        await reserve()
        try:
            receipt = await shop.charge(order)
            await shop.ship(order)
        except TaskFailed:
            await shop.keyed(receipt)
            raise
        return receipt

    async with shop.app.workers():
        task_id = await shop.failed(sell_reserved.submit("A-7"))
        await shop.app.tasks.wait_async(f"{task_id}~cleanup", 30)
        with pytest.raises(InvalidTransition, match="--redo charge"):
            shop.retry(task_id, redo=["reserve"])


async def test_a_redone_payment_is_refunded_again_if_the_retry_fails_too():
    shop = Shop(REFUND, outages=2)
    async with shop.app.workers():
        task_id = await shop.failed(shop.sell.submit("A-7"))
        retry_id = await shop.failed(shop.retry(task_id, redo=["charge"]))
        with pytest.raises(InvalidTransition, match="--redo charge"):
            shop.retry(retry_id)
    assert shop.effects == ["charge", "ship", "keyed"] * 2


async def test_a_step_that_was_called_no_refund_does_not_stop_the_automatic_retries():
    shop = Shop(REFUND, retries=1, outages=2)
    async with shop.app.workers():
        task_id = await shop.failed(shop.sell.submit("A-7"))
        assert await shop.retry(task_id, same=True) == "receipt 1"


async def test_the_retry_of_a_parent_asks_about_its_subtask():
    shop = Shop(ALERT)
    async with shop.app.workers():
        task_id = await shop.failed(shop.sell_for.submit("A-7"))
        with pytest.raises(InvalidTransition, match="--redo charge"):
            shop.retry(task_id)
        assert await shop.sell_for.handle(shop.app.tasks.requeue(task_id, same=True)) == "receipt 1"


async def test_the_retry_of_a_plain_parent_stops_at_its_subtask_until_that_is_answered():
    shop = Shop(ALERT)
    async with shop.app.workers():
        retry_id = shop.app.tasks.requeue(await shop.failed(shop.sell_plainly.submit("A-7")))
        with pytest.raises(TaskFailed, match="--redo charge") as stopped:
            await shop.sell_plainly.handle(retry_id)
        subtask_id = re.search(r"converge retry --redo \S+ ([^\s`]+)", str(stopped.value))[1]
        assert await shop.retry(subtask_id, redo=["charge"]) == "receipt 2"
        assert await shop.sell_plainly.handle(shop.app.tasks.requeue(retry_id)) == "receipt 2"


async def test_a_retry_that_was_submitted_before_the_cleanup_has_refunded_stops():
    shop = Shop(ALERT, outages=0)
    async with shop.app.workers():
        handle = shop.sell.submit("A-7", waits=True)
        await shop.has_charged.wait()
        await asyncio.sleep(0.05)
    shop.app.tasks.cancel_task(handle.id)
    retry = shop.retry(handle.id)
    async with shop.app.workers():
        with pytest.raises(TaskFailed, match="--redo charge"):
            await retry
    assert shop.effects == ["charge", "unkeyed"]
