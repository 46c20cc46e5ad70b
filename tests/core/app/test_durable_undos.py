"""Undos, where they meet deploys and cancels."""

from tests.core.app import durable_programs
from tests.core.app.durable_programs import cases, program, virtual

shop = durable_programs.shop

MOVED = """
  try:
-     await pay('a')
      await ship()
+     await pay('a')
  except (Exception, asyncio.CancelledError):
      await refund('a')
      raise
"""
BESIDE_ANOTHER = "  await pay('b')" + MOVED


@cases(
    ("text", "slow", "is_cancelled", "effects"),
    {
        "moved": (MOVED, "ship", False, "pay:a ship ship refund:a ship pay:a"),
        "moved, and cancelled": (MOVED, "ship", True, "pay:a ship refund:a ship pay:a"),
        "moved while it ran": (MOVED, "pay:a", False, "pay:a ship refund:a ship pay:a"),
        "beside another": (BESIDE_ANOTHER, "ship", False, "pay:b pay:a ship ship refund:a ship pay:a"),
    },
)
@virtual
async def test_a_retry_does_again_what_was_undone_after_a_deploy_has_moved_it(shop, text, slow, is_cancelled, effects):
    shop.world.seconds[slow] = 100
    shop.start(text)
    await shop.crash()
    shop.world.seconds.clear()
    shop.deploy(program(text, is_new=True))
    if is_cancelled:
        shop.handle.cancel()
        await shop.work(15)
    else:
        shop.world.failures["ship"] = 1
        await shop.fail("ship")
    shop.retry()
    await shop.finish()
    assert shop.world.effects == effects
    assert len(shop.world.keys_of("pay:a")) == 2
