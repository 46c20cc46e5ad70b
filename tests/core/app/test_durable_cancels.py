"""Cancels that come at an awkward moment: during an undo, or during a call that a deploy has added."""

from tests.core.app import durable_programs
from tests.core.app.durable_programs import cases, virtual

shop = durable_programs.shop

SAGA = "try:\n    await pay()\n    {}\nexcept {}:\n    await refund()\n    {}"
ANY = "(Exception, asyncio.CancelledError)"
TIMED = "async with asyncio.timeout(0.5): await ship()"


async def cancel_during_the_undo(shop, text):
    shop.world.seconds = {"refund": 10, "ship": 1}
    shop.start(text)
    await shop.crash(3)
    assert shop.world.effects == "pay ship refund"
    shop.world.seconds.clear()
    shop.handle.cancel()
    await shop.work(15)
    shop.retry()


@cases(
    ("text", "between"),
    {
        "a cleanup finishes the undo": (SAGA.format("await ship()", ANY, "raise"), ""),
        "the retry finishes the undo": (SAGA.format("await ship()", "TaskFailed", "raise"), ""),
        "the handler goes on": (
            SAGA.format("await ship()", ANY, "await sleep('s', 50); await alert(); raise"),
            "alert ",
        ),
        "the handler gives up": (SAGA.format("await ship()", ANY, "raise GiveUp('no ship')"), ""),
        "a timeout": (SAGA.format(TIMED, ANY, "raise"), ""),
    },
)
@virtual
async def test_the_first_retry_works_after_a_cancel_during_an_undo(shop, text, between):
    shop.world.failures["ship"] = int(TIMED not in text)
    await cancel_during_the_undo(shop, text)
    await shop.finish()
    assert shop.world.effects == f"pay ship refund refund {between}pay ship"
    assert (len(shop.world.keys_of("pay")), len(shop.world.keys_of("refund"))) == (2, 1)


@virtual
async def test_a_retry_after_a_cancel_during_an_undo_tries_only_once(shop):
    shop.world.failures["ship"] = 9
    await cancel_during_the_undo(shop, SAGA.format("await ship()", ANY, "await alert(); raise"))
    await shop.fail("ship")
    assert shop.world.effects == "pay ship refund refund alert pay ship refund"
    shop.retry()
    await shop.fail("ship")
    assert shop.world.effects == "pay ship refund refund alert pay ship refund pay ship refund"


@virtual
async def test_a_retry_goes_on_with_the_fallback_that_follows_an_undo(shop):
    shop.world.failures["ship"] = 1
    await cancel_during_the_undo(shop, SAGA.format("await ship()", "TaskFailed", "await mail()"))
    await shop.finish()
    assert shop.world.effects == "pay ship refund refund mail"


@virtual
async def test_the_first_retry_works_after_a_cancel_between_a_failure_and_its_undo(shop):
    shop.world.failures["ship"] = 1
    shop.start(
        SAGA.format("await ship()", "TaskFailed", "raise").replace(
            "await refund", "await asyncio.sleep(5); await refund"
        )
    )
    await shop.crash()
    shop.handle.cancel()
    shop.retry()
    await shop.finish()
    assert shop.world.effects == "pay ship refund pay ship"
