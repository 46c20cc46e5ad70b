"""Branches may make equal calls, and each keeps its own results."""

import pytest

from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import program, virtual

shop = workflow_shop.shop

NOW = "@app.step\nasync def now() -> int: return await world.do('now', has_key=False)\n---\n"


def batch(call, *, around="if True"):
    """Each item is packed, makes an equal `call`, and is shipped with the result."""
    return NOW + (
        "lock = asyncio.Lock()\n"
        "async def handle(item):\n"
        f"    {around}:\n"
        "        await mail(item)\n"
        f"        number = await {call}\n"
        "        await ship(f'{item}={number}')\n"
        "    return number\n"
        "r = await gather(*map(handle, 'abc'), return_exceptions=True)\n"
        "for error in r:\n"
        "    if isinstance(error, Exception): raise error\n"
    )


def shipped(shop):
    return sorted(label.removeprefix("ship:") for label in shop.world.labels if label.startswith("ship:"))


@pytest.mark.quick
@pytest.mark.parametrize("call", ["now()", "pay(5)", "child.submit(5)"])
@pytest.mark.parametrize("seconds", [2, 4, 6])
@virtual
async def test_each_branch_keeps_its_result_through_a_crash(shop, call, seconds):
    shop.world.seconds |= {"mail:a": 5, "mail:b": 3, "mail:c": 1}
    shop.start(batch(call))
    await shop.crash(seconds)
    numbers = (await shop.finish())["r"]
    assert shipped(shop) == [f"{item}={number}" for item, number in zip("abc", numbers, strict=True)]
    assert len({*numbers}) == 3
    assert len([label for label in shop.world.labels if not label.startswith(("mail", "ship"))]) == 3


@virtual
async def test_equal_payments_of_branches_have_keys_of_their_own(shop):
    shop.start(batch("pay(5)"))
    await shop.finish()
    assert len(shop.world.keys_of("pay:5")) == 3


@pytest.mark.parametrize("around", ["if True", "async with lock"], ids=["freely", "under a lock"])
@pytest.mark.parametrize("failing", ["a", "ab", "b"])
@virtual
async def test_a_branch_that_is_retried_takes_no_result_of_the_others(shop, around, failing):
    shop.world.failures.update(f"mail:{item}" for item in failing)
    shop.start(batch("now()", around=around), "retries=1")
    numbers = (await shop.finish())["r"]
    assert shipped(shop) == [f"{item}={number}" for item, number in zip("abc", numbers, strict=True)]
    assert shop.world.labels.count("now") == 3


@virtual
async def test_after_a_redo_the_branches_keep_their_results_in_another_order(shop):
    shop.world.seconds |= {"mail:a": 5, "mail:b": 3, "mail:c": 1}
    shop.world.failures["alert"] = 1
    shop.start(batch("now()").replace("lock = ", "await pay()\nlock = ") + "await alert()")
    await shop.fail("alert")
    before = shipped(shop)
    shop.retry(redo=["pay"])
    await shop.finish()
    assert shipped(shop) == before


@virtual
async def test_a_deploy_may_rename_the_function_of_the_branches(shop):
    shop.world.seconds |= {"mail:a": 5, "mail:b": 3, "mail:c": 1}
    shop.start(batch("pay(5)"))
    await shop.work(10)
    before = shop.world.effects
    shop.deploy(program(batch("pay(5)").replace("handle", "process")))
    await shop.finish()
    assert shop.world.effects == before


@virtual
async def test_an_equal_call_that_is_awaited_later_keeps_its_number(shop):
    later = "with contextlib.closing(pay()) as first: b = await pay(); await receive('go'); a = await first"
    shop.start(f"await gather(asyncio.wait_for(mail(), 9))\n{later}\nreturn [a, b]")
    await shop.work()
    assert await shop.finish() == [3, 2]


@virtual
async def test_branches_that_begin_with_an_equal_call_fail_loudly_in_another_order(shop):
    handle = "async def handle(item): await ship(f'{item}={await now()}')\n"
    shop.start(NOW + handle + "await gather(*map(handle, 'ab' if world.flag else 'ba'))")
    await shop.work()
    shop.world.flag = False
    await shop.fail("not deterministic.* start branches that begin with an equal call in the same order")
    assert shipped(shop) in (["a=1", "b=2"], ["a=1", "b=3"])


@pytest.mark.parametrize(
    "call", ["receive('x')", "pay.options(key='k')()", "current_journal().approve(InvokeTool('pay', {}))"]
)
@virtual
async def test_two_branches_share_no_event_key_or_approval(shop, call):
    head = "from converge.core.decisions import InvokeTool\n---\n"
    shop.start(head + f"async def one(): await {call}\nawait gather(one(), one())")
    await shop.fail("two branches .* give each a (key|name) of its own")
