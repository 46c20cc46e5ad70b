"""A replay that takes another path than its task had must not lose an undo in silence."""

from textwrap import indent

import pytest

from tests.core.features.durable import durable_programs
from tests.core.features.durable.durable_programs import cases, program, sample, virtual
from tests.core.features.durable.test_durable_cancels import NOT_UNDONE, cancel_after_a_deploy, why

shop = durable_programs.shop

CHECKS = {
    "a step decides": "if await mail(): return 0",
    "a subtask decides": "if await child.submit(): return 0",
    "a value decides": "if world.flag: return 0",
    "a failure is caught": "try: await mail('bad')\n+ except TaskFailed: return 0",
}
SAGAS = {
    "except": "  try:\n      await pay()\n      await ship()\n  except BaseException: await refund(); raise\n",
    "finally": "  try:\n      await pay()\n      await ship()\n  finally: await refund()\n",
    "a later try": "  await pay()\n  try: await ship()\n  except BaseException: await refund(); raise\n",
}
MISSED = "takes a path that does not come to 'ship', where the task was"


@pytest.mark.parametrize("way_out", ["rollback", "accept"])
@pytest.mark.parametrize("before", ["", "  await alert()\n", "  try: pass\n  finally: await alert()\n"])
@cases("saga", SAGAS)
@cases("check", CHECKS)
@virtual
async def test_a_cleanup_that_returns_before_the_try_fails_and_can_be_retried(shop, check, saga, before, way_out):
    text = f"{before}+ {check}\n{saga}"
    shop.world.failures["mail:bad"] = 9
    cleanup = await cancel_after_a_deploy(shop, text)
    await shop.work(15)
    assert MISSED in shop.tasks.get_task(cleanup).error
    assert why(shop, shop.task_id).endswith(f"~cleanup failed; {NOT_UNDONE}.")
    if way_out == "rollback":
        shop.deploy(program(text))
    again = shop.tasks.requeue(cleanup, changed=way_out == "accept")
    await shop.work(15)
    assert shop.tasks.get_task(again).state.value == "completed"
    assert [shop.world.labels.count(each) for each in ("pay", "ship", "refund")] == [1, 1, way_out == "rollback"]


@cases("saga", SAGAS)
@virtual
async def test_the_cleanup_of_a_retry_that_returns_before_the_try_fails(shop, saga):
    text = f"+ if world.flag: return 0\n{saga}"
    shop.world.failures["ship"] = 1
    shop.start(text)
    await shop.fail("ship")
    shop.retry()
    shop.world.seconds["ship"] = 100
    await shop.crash(5)
    shop.deploy(program(text, is_new=True))
    shop.handle.cancel()
    await shop.work(15)
    assert "takes a path that does not come to" in shop.tasks.get_task(f"{shop.task_id}~cleanup").error
    shop.deploy(program(text))
    shop.tasks.requeue(f"{shop.task_id}~cleanup")
    await shop.work(15)
    assert shop.world.effects == "pay ship refund pay ship refund"


@virtual
async def test_a_retry_that_is_cancelled_before_the_try_of_an_earlier_one_has_missed_nothing(shop):
    shop.world.failures["ship"] = 1
    shop.start(SAGAS["a later try"])
    await shop.fail("ship")
    shop.retry()
    shop.world.seconds["pay"] = 100
    await shop.crash(5)
    shop.world.seconds.clear()
    shop.handle.cancel()
    await shop.work(15)
    assert [len(shop.world.keys_of(each)) for each in ("pay", "refund")] == [2, 2]
    assert why(shop, shop.task_id).endswith("~cleanup is done.")


@virtual
async def test_a_cleanup_gets_to_the_try_once_the_new_check_is_behind_changed(shop):
    cleanup = await cancel_after_a_deploy(shop, "+ if await mail(): return 0\n" + SAGAS["except"])
    await shop.work(15)
    shop.deploy(program("+ if changed('c') and await mail(): return 0\n" + SAGAS["except"], is_new=True))
    shop.tasks.requeue(cleanup)
    await shop.work(15)
    assert shop.world.effects == "pay ship mail refund"


MOVED = """
  @app.task(durable=True)
  async def inner():
      try: await pay(); await ship()
      except BaseException: await refund(); raise
  ---
+ await inner.submit()
- try: await pay(); await ship()
- except BaseException: await refund(); raise
"""


@virtual
async def test_a_cleanup_fails_if_a_deploy_has_moved_its_try_into_a_subtask(shop):
    cleanup = await cancel_after_a_deploy(shop, MOVED)
    await shop.work(15)
    assert MISSED in shop.tasks.get_task(cleanup).error
    shop.deploy(program(MOVED))
    shop.tasks.requeue(cleanup)
    await shop.work(15)
    assert shop.world.effects == "pay ship refund"


NESTED = """
  try:
+     if await mail(): return 0
      try: await pay(); await ship()
      except BaseException: await refund(); raise
  finally: await alert()
"""


@virtual
async def test_a_cleanup_that_would_run_only_an_outer_finally_fails(shop):
    cleanup = await cancel_after_a_deploy(shop, NESTED)
    await shop.work(15)
    assert "cannot get to where the task was" in shop.tasks.get_task(cleanup).error
    shop.deploy(program(NESTED))
    shop.tasks.requeue(cleanup)
    await shop.work(15)
    assert shop.world.effects == "pay ship mail refund alert"


INNER = {
    "except": "try: await pay(); await ship()\nexcept BaseException: await refund(); raise",
    "finally": "try: await pay(); await ship()\nfinally: await refund()",
    "async with": "async with refunding(): await pay(); await ship()",
}
AROUND = {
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


def with_part(inner, around, new):
    """Return a program whose function `part` is `inner`, until a deploy replaces that by `new`."""
    moved = f"@app.task(durable=True)\nasync def inner():\n{indent(inner, '    ')}\n"
    part = f"async def part():\n{indent(inner, '-     ')}\n{indent(new, '+     ')}\n"
    return f"{indent(HELPERS + moved, '  ')}  {part}  ---\n{indent(around, '  ')}\n"


@pytest.mark.parametrize("is_killed", [False, pytest.param(True, marks=pytest.mark.soak)])
@pytest.mark.parametrize("new", ["await inner.submit()", "await child.submit()", "await receive('new')", "pass"])
@cases("around", AROUND)
@cases("inner", INNER, 3)
@virtual
async def test_a_cleanup_that_misses_one_of_several_blocks_says_so(shop, inner, around, new, is_killed):
    await cancel_after_a_deploy(shop, with_part(inner, around, new))
    source, before = shop.file.read_text(), shop.world.labels[:]
    for records in await shop.states_after_each_write() if is_killed else [shop.records()]:
        shop.restart_from(records, source)
        await shop.work(15)
        assert NOT_UNDONE in why(shop, shop.task_id)
    assert set(shop.world.labels) - set(before) <= {"alert"}


@pytest.mark.parametrize(
    "new", [("await ship()", "await receive('new')"), ("await pay()", "await pay(); await child.submit()")]
)
@cases("around", AROUND)
@cases("inner", INNER, 3)
@virtual
async def test_a_cleanup_that_passes_through_every_block_is_done(shop, inner, around, new):
    await cancel_after_a_deploy(shop, with_part(inner, around, inner.replace(*new)))
    await shop.work(15)
    assert shop.world.labels.count("refund") == 1
    assert why(shop, shop.task_id).endswith("~cleanup is done.")


SHORTER = "try:\n    await pay()\n    await mail()\n-   await ship()\n"
HANDLER, FINALLY = "except BaseException: await refund(); raise", "finally: await refund()"


@pytest.mark.parametrize("rest", [f"{HANDLER}\nreturn 0", f"{FINALLY}\nreturn 0", FINALLY])
@virtual
async def test_a_cleanup_runs_if_a_deploy_has_removed_only_the_call_at_which_the_task_was(shop, rest):
    await cancel_after_a_deploy(shop, SHORTER + rest)
    await shop.work(15)
    assert shop.world.effects == "pay mail ship refund"
    assert why(shop, shop.task_id).endswith("~cleanup is done.")


@virtual
async def test_a_cleanup_fails_if_the_new_code_leaves_the_try_before_it_is_cancelled(shop):
    cleanup = await cancel_after_a_deploy(shop, SHORTER + HANDLER)
    await shop.work(15)
    assert MISSED in shop.tasks.get_task(cleanup).error
    shop.deploy(program(SHORTER + HANDLER))
    shop.tasks.requeue(cleanup)
    await shop.work(15)
    assert shop.world.effects == "pay mail ship refund"


@pytest.mark.parametrize("after", ["await alert()", "await child.submit()\nawait alert()", "await sleep('s', 1000)"])
@virtual
async def test_a_cleanup_completes_if_the_task_had_gone_past_a_removed_call(shop, after):
    text = f"{SHORTER}{HANDLER}\n{after}"
    shop.world.seconds = {"ship": 100, "alert": 100}
    shop.start(text)
    await shop.crash()
    shop.deploy(program(text, is_new=True))
    await shop.crash(5)
    shop.handle.cancel()
    await shop.work(15)
    assert "refund" not in shop.world.labels
    assert why(shop, shop.task_id).endswith(f"~cleanup is done; {NOT_UNDONE}.")


@cases("check", CHECKS)
@virtual
async def test_a_task_that_returns_before_its_recorded_effects_warns_of_them(shop, caplog, check):
    text = f"+ {check}\n{SAGAS['except']}"
    shop.world.failures["mail:bad"] = 9
    shop.world.seconds["ship"] = 100
    shop.start(text)
    await shop.crash()
    shop.deploy(program(text, is_new=True))
    await shop.work(15)
    assert shop.tasks.get_task(shop.task_id).state.value == "completed"
    assert caplog.text.count("has left out pay and ship in a replay") == 1


@pytest.mark.parametrize("is_deployed", [False, True])
@pytest.mark.parametrize("check", ["if world.flag: raise KeyError('new')", "await mail('bad')"])
@cases("saga", SAGAS)
@virtual
async def test_a_task_that_new_code_fails_before_its_recorded_effects_warns_of_them(
    shop, caplog, saga, check, is_deployed
):
    text = f"+ {check}\n{saga}"
    shop.world.failures |= {"mail:bad": 9, "ship": 9}
    shop.world.seconds["ship"] = 10
    shop.start(text)
    await shop.crash()
    shop.deploy(program(text, is_new=is_deployed))
    await shop.work(15)
    assert shop.state == "failed"
    assert shop.world.labels.count("refund") == (not is_deployed)
    assert caplog.text.count("has left out pay and ship in a replay") == caplog.text.count(NOT_UNDONE) == is_deployed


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
    "narrowed": (lambda block: f"{block.format('await pay()')}\nawait ship()", ["finally"]),
    "narrowed to the call": (lambda block: f"await pay()\n{block.format('await ship()')}", BLOCKS),
    "moved behind the call": (lambda block: f"await ship()\n{block.format('await pay()')}", ()),
    "only for new tasks": (lambda block: f"if changed('c'):\n{indent(block.format(BOTH), '    ')}\nelse: {BOTH}", ()),
    "only for old tasks": (
        lambda block: f"if changed('c'): {BOTH}\nelse:\n{indent(block.format(BOTH), '    ')}",
        BLOCKS,
    ),
    "in a helper": (lambda block: f"async def helper():\n{indent(block.format(BOTH), '    ')}\nawait helper()", BLOCKS),
    "for other errors": (lambda block: f"try: {BOTH}\nexcept Exception: await refund(); raise", ()),
    "with one more call": (lambda block: f"try: {BOTH}\nfinally: await mail('more'); await refund()", BLOCKS),
}


@pytest.mark.parametrize("is_killed", [False, pytest.param(True, marks=pytest.mark.soak)])
@cases(("reshape", "undoing"), RESHAPED)
@cases("around", {"nothing": "await part()", **AROUND}, 2)
@pytest.mark.parametrize("block", sample(BLOCKS, 3))
@virtual
async def test_a_cleanup_runs_the_undo_of_an_edited_block_or_why_reports_it(
    shop, block, around, reshape, undoing, is_killed
):
    await cancel_after_a_deploy(shop, with_part(BLOCKS[block].format(BOTH), around, reshape(BLOCKS[block])))
    source, is_undone = shop.file.read_text(), block in undoing
    for records in await shop.states_after_each_write() if is_killed else [shop.records()]:
        shop.restart_from(records, source)
        await shop.work(15)
        assert len(shop.world.keys_of("refund")) == is_undone
        assert why(shop, shop.task_id).endswith("~cleanup is done." if is_undone else f"; {NOT_UNDONE}.")


@pytest.mark.parametrize(("end", "how"), [("raise KeyError('new')", "failed"), ("await restart(1)", "restarted")])
@virtual
async def test_a_task_that_ends_early_warns_although_an_outer_undo_has_run(shop, caplog, end, how):
    text = f"""
      try:
          await pay()
    +     if not turn: {end}
          await mail()
          await sleep('s', 10)
      except Exception: await refund(); raise
    """
    shop.start(text)
    await shop.crash()
    shop.deploy(program(text, is_new=True))
    await shop.work(30)
    assert shop.world.labels.count("refund") == (how == "failed")
    assert caplog.text.count("has left out mail in a replay") == 1


LOCKED = """
  @contextlib.asynccontextmanager
  async def locked(name):
      try: await mail(name); yield
      finally: await alert(name)
  ---
- async with locked(0), locked(1), locked(2): await ship()
+ await mail(0)
+ async with locked(1), locked(2): await ship()
"""


@virtual
async def test_a_cleanup_leaves_only_the_context_managers_that_a_deploy_has_kept(shop):
    await cancel_after_a_deploy(shop, LOCKED)
    await shop.work(15)
    assert shop.world.effects == "mail:0 mail:1 mail:2 ship alert:2 alert:1"
