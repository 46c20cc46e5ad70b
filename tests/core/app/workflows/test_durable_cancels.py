"""Cancels that come at an awkward moment: during an `except` block, or after a deploy has edited that block."""

from textwrap import indent

import pytest

from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import cases, sample, virtual

shop = workflow_shop.shop

# `ship` does not read its key, and `pay` has a compensation. So no retry has to ask whether `mail` was a refund.
SAGA = """\
@app.step(compensate=refund)
async def pay(): await world.do("pay")
@app.step
async def ship(): await world.do("ship", has_key=False)
---
try:
    await pay()
    {}
except {}:
    await mail()
    {}"""
ANY = "(Exception, asyncio.CancelledError)"
TIMED = "async with asyncio.timeout(0.5): await ship()"


async def cancel_during_the_handler(shop, text):
    shop.world.seconds = {"mail": 10, "ship": 1}
    shop.start(text)
    await shop.crash(3)
    assert shop.world.effects == "pay ship mail"
    shop.world.seconds.clear()
    shop.cancel()
    await shop.work(100)
    shop.retry()


@cases(
    ("text", "effects"),
    {
        "it catches a cancel too": (SAGA.format("await ship()", ANY, "raise"), "mail ship"),
        "it catches failures": (SAGA.format("await ship()", "TaskFailed", "raise"), "mail ship"),
        "it goes on": (
            SAGA.format("await ship()", ANY, "await sleep('s', 50); await alert(); raise"),
            "mail alert ship",
        ),
        "it gives up": (SAGA.format("await ship()", ANY, "raise GiveUp('no ship')"), "mail ship"),
        "a timeout": (SAGA.format(TIMED, ANY, "raise"), "ship"),
    },
)
@virtual
async def test_the_first_retry_works_after_a_cancel_during_a_handler(shop, text, effects):
    shop.world.failures["ship"] = int(TIMED not in text)
    await cancel_during_the_handler(shop, text)
    await shop.finish()
    assert shop.world.effects == f"pay ship mail refund pay {effects}"
    assert (len(shop.world.keys_of("pay")), len(shop.world.keys_of("mail"))) == (2, 1)


@virtual
async def test_a_retry_after_a_cancel_during_a_handler_tries_only_once(shop):
    shop.world.failures["ship"] = 9
    await cancel_during_the_handler(shop, SAGA.format("await ship()", ANY, "raise"))
    await shop.fail("ship")
    await shop.work()
    assert shop.world.effects == "pay ship mail refund pay mail ship refund"


@virtual
async def test_a_retry_goes_on_with_the_fallback_in_a_handler(shop):
    shop.world.failures["ship"] = 1
    await cancel_during_the_handler(shop, SAGA.format("await ship()", "TaskFailed", "await alert()"))
    await shop.finish()
    assert shop.world.effects == "pay ship mail refund pay mail alert"


@virtual
async def test_the_first_retry_works_after_a_cancel_between_a_failure_and_its_handler(shop):
    shop.world.failures["ship"] = 1
    text = SAGA.format("await ship()", "TaskFailed", "raise")
    shop.start(text.replace("await mail", "await asyncio.sleep(5); await mail"))
    await shop.crash()
    shop.cancel()
    await shop.work(100)
    shop.retry()
    await shop.finish()
    assert shop.world.effects == "pay ship refund pay mail ship"


AROUND = {
    "nothing": "await part()",
    "an outer except": "try: await part()\nexcept BaseException: await alert(); raise",
    "an outer finally": "try: await part()\nfinally: await alert()",
    "a branch in a try": "try: await gather(part(), beside())\nfinally: await alert()",
    "a branch beside a later call": "await gather(part(), beside())",
}
HELPERS = """\
@contextlib.asynccontextmanager
async def refunding():
    try: yield
    finally: await refund()
async def beside():
    await asyncio.sleep(0.1)
    await mail('beside')
    await receive("never")
"""
BLOCKS = {
    "except": "try: {}\nexcept BaseException: await refund(); raise",
    "finally": "try: {}\nfinally: await refund()",
    "async with": "async with refunding(): {}",
}
BOTH = "await pay(); await ship()"
# What a deploy makes of a block, and the blocks whose handler still runs then.
RESHAPED = {
    "the same": (lambda block: block.format(BOTH), BLOCKS),
    "removed": (lambda block: BOTH, ()),
    "narrowed to the call": (lambda block: f"await pay()\n{block.format('await ship()')}", BLOCKS),
    "only for new tasks": (lambda block: f"if changed('c'):\n{indent(block.format(BOTH), '    ')}\nelse: {BOTH}", ()),
    "only for old tasks": (
        lambda block: f"if changed('c'): {BOTH}\nelse:\n{indent(block.format(BOTH), '    ')}",
        BLOCKS,
    ),
    "in a helper": (lambda block: f"async def helper():\n{indent(block.format(BOTH), '    ')}\nawait helper()", BLOCKS),
    "for other errors": (lambda block: f"try: {BOTH}\nexcept Exception: await refund(); raise", ()),
    "with one more call": (lambda block: f"try: {BOTH}\nfinally: await mail('more'); await refund()", BLOCKS),
}


def with_part(old, around, new):
    """Return a program whose function `part` is `old`, until a deploy replaces that by `new`."""
    part = f"async def part():\n{indent(old, '-     ')}\n{indent(new, '+     ')}\n"
    return f"{indent(HELPERS, '  ')}  {part}  ---\n{indent(around, '  ')}\n"


@pytest.mark.parametrize("is_killed", [False, pytest.param(True, marks=pytest.mark.soak)])
@cases(("reshape", "refunding"), RESHAPED)
@cases("around", AROUND, 4)
@pytest.mark.parametrize("block", sample(BLOCKS, 3))
@virtual
async def test_a_cleanup_runs_the_blocks_of_the_new_code(shop, block, around, reshape, refunding, is_killed):
    text = with_part(BLOCKS[block].format(BOTH), around, reshape(BLOCKS[block]))
    shop.world.seconds["ship"] = 100
    shop.start(text)
    await shop.crash()
    shop.edit(text)
    shop.cancel()

    source = shop.file.read_text()
    for records in await shop.states_after_each_write() if is_killed else [shop.records()]:
        shop.restart_from(records, source)
        await shop.work(15)
        assert len(shop.world.keys_of("refund")) == (block in refunding)
        assert shop.why().endswith("~cleanup is done.")
