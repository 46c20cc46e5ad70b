"""Cancels that come at an awkward moment: during an undo, or during a call that a deploy has added."""

import pytest

from converge.inspection import StoreView
from tests.core.features.durable import durable_programs
from tests.core.features.durable.durable_programs import cases, program, virtual

shop = durable_programs.shop

SAGA = "try:\n    await pay()\n    {}\nexcept {}:\n    await refund()\n    {}"
ANY = "(Exception, asyncio.CancelledError)"
TIMED = "async with asyncio.timeout(0.5): await ship()"
NOT_UNDONE = "refund, which undoes pay, has not run"


def why(shop, task_id):
    view = StoreView(shop.tasks.store)
    return view.sentence(view.task(task_id))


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
    assert shop.world.effects == "pay ship refund refund alert pay ship refund alert"
    shop.retry()
    await shop.fail("ship")
    assert shop.world.effects == "pay ship refund refund alert pay ship refund alert pay ship refund alert"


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


ADDED = """
  @app.task(durable=True)
  async def check(): await child.submit()
  ---
+ {}
  try:
      await pay()
      await ship()
  except asyncio.CancelledError:
      await refund()
      raise
"""


async def cancel_during_the_added_call(shop, text):
    shop.world.seconds = {"ship": 100, "child": 100}
    shop.start(text)
    await shop.crash()
    shop.deploy(program(text, is_new=True))
    await shop.crash()
    shop.world.seconds.clear()
    shop.handle.cancel()
    return f"{shop.task_id}~cleanup"


@cases(
    "call",
    {
        "plain": "await child.submit()",
        "durable": "await check.submit()",
        "with a key": "await child.options(key='k').submit()",
        "detached": "await child.options(detached=True).submit()",
        "in a branch": "await gather(child.submit())",
    },
)
@virtual
async def test_a_cancel_during_a_subtask_that_a_deploy_has_added_before_the_try_is_cleaned_up(shop, call):
    cleanup = await cancel_during_the_added_call(shop, ADDED.format(call))
    await shop.work(15)
    assert shop.world.effects == "pay ship child child refund"
    assert shop.tasks.get_task(cleanup).state.value == "completed"
    assert len(shop.world.keys_of("child")) == 1
    shop.retry()
    await shop.finish()
    assert shop.world.effects == "pay ship child child refund pay ship"


@virtual
async def test_a_cleanup_that_is_parked_for_an_added_subtask_runs_that_once(shop):
    await cancel_during_the_added_call(shop, ADDED.format("await child.submit()"))
    shop.world.seconds["child"] = 20
    await shop.work(40)
    assert shop.world.effects == "pay ship child child refund"


@virtual
async def test_a_cleanup_whose_added_subtask_fails_can_be_retried(shop):
    cleanup = await cancel_during_the_added_call(shop, ADDED.format("await child.submit()"))
    shop.world.failures["child"] = 1
    await shop.work(15)
    assert "ConnectionRefusedError: child" in shop.tasks.get_task(cleanup).error
    shop.tasks.requeue(cleanup)
    await shop.work(15)
    assert shop.world.effects == "pay ship child child child refund"


@virtual
async def test_a_cleanup_that_stops_at_an_added_subtask_with_an_undo_says_how_to_finish_it(shop):
    text = "  @app.step(undoes=child)\n  async def recall(): ..." + ADDED
    cleanup = await cancel_during_the_added_call(shop, text.format("await child.submit()"))
    await shop.work(15)
    assert "cannot get past the subtask 'child', which a deploy has added" in shop.tasks.get_task(cleanup).error
    shop.deploy(program(text.format("if changed('c'): await child.submit()"), is_new=True))
    shop.tasks.requeue(cleanup)
    await shop.work(15)
    assert shop.world.effects == "pay ship child refund"


@cases("wait", {"event": "await receive('ok')", "sleep": "await sleep('ok', 1000)"})
@virtual
async def test_a_cleanup_that_stops_at_an_added_wait_says_how_to_finish_it(shop, wait, caplog):
    cleanup = await cancel_during_the_added_call(shop, ADDED.format(wait))
    await shop.work(15)
    error = shop.tasks.get_task(cleanup).error
    assert "cannot get past the wait for 'ok', which a deploy has added before pay" in error
    assert f"behind changed(…) and use `converge retry {cleanup}`" in error
    assert error in caplog.text
    again = shop.tasks.requeue(cleanup)
    await shop.work(15)
    assert "cannot get past" in shop.tasks.get_task(again).error
    shop.deploy(program(ADDED.format(f"if changed('ok'): {wait}"), is_new=True))
    shop.tasks.requeue(again)
    await shop.work(15)
    assert shop.world.effects == "pay ship refund"


@virtual
async def test_a_cleanup_that_stops_at_an_added_wait_can_be_told_to_end_there(shop):
    cleanup = await cancel_during_the_added_call(shop, ADDED.format("await receive('ok')"))
    await shop.work(15)
    again = shop.tasks.requeue(cleanup, changed=True)
    await shop.work(15)
    assert (shop.tasks.get_task(again).state.value, shop.world.effects) == ("completed", "pay ship")


@virtual
async def test_a_cleanup_that_begins_at_an_added_wait_warns_of_what_lies_behind_it(shop, caplog):
    text = ADDED.replace("+ {}\n  try:", "  try:\n+     await receive('ok')")
    cleanup = await cancel_during_the_added_call(shop, text)
    await shop.work(15)
    assert (shop.tasks.get_task(cleanup).state.value, shop.world.effects) == ("completed", "pay ship refund")
    assert "no later `finally` or `except` has run; if there is one, do its work by hand" in caplog.text
    assert "is done, but it cannot get past the wait for 'ok'" in why(shop, shop.task_id)


@virtual
async def test_a_cleanup_runs_an_added_subtask_after_that_has_cleaned_up_itself(shop):
    own_cleanup = "\n      try: await child.submit()\n      finally: await alert()"
    text = ADDED.format("await check.submit()").replace("check(): await child.submit()", f"check():{own_cleanup}")
    await cancel_during_the_added_call(shop, text)
    await shop.work(15)
    assert shop.world.effects == "pay ship child alert child refund"


@virtual
async def test_a_cleanup_ends_at_an_added_wait_if_the_task_had_left_its_try(shop, caplog):
    text = ADDED.format("await receive('ok')").replace("      await ship()\n", "") + "  await ship()\n"
    cleanup = await cancel_during_the_added_call(shop, text)
    await shop.work(15)
    assert (shop.tasks.get_task(cleanup).state.value, shop.world.effects) == ("completed", "pay ship")
    assert "cannot get past" not in caplog.text
    assert why(shop, shop.task_id).endswith(f"~cleanup is done; {NOT_UNDONE}.")


@cases("wait", {"event": "await receive('ok')", "sleep": "await sleep('ok', 1000)"})
@virtual
async def test_a_cleanup_does_not_park_at_an_added_wait_that_the_task_had_not_reached(shop, wait):
    cleanup = await cancel_after_a_deploy(shop, ADDED.format(wait))
    await shop.work(2)
    assert (
        "cannot get past the wait for 'ok', which a deploy has added before pay" in shop.tasks.get_task(cleanup).error
    )
    shop.deploy(program(ADDED.format(f"if changed('ok'): {wait}"), is_new=True))
    shop.tasks.requeue(cleanup)
    await shop.work(15)
    assert shop.world.effects == "pay ship refund"


@cases("wait", {"event that was sent": "await receive('ok')", "short sleep": "await sleep('ok', 0.5)"})
@virtual
async def test_a_cleanup_gets_past_an_added_wait_that_ends_at_once(shop, wait):
    await cancel_after_a_deploy(shop, ADDED.format(wait), event="ok")
    await shop.work(15)
    assert shop.world.effects == "pay ship refund"


async def cancel_after_a_deploy(shop, text, event="other"):
    shop.world.seconds["ship"] = 100
    shop.start(text)
    await shop.crash()
    shop.deploy(program(text, is_new=True))
    await shop.handle.send(event)
    shop.handle.cancel()
    return f"{shop.task_id}~cleanup"


@virtual
async def test_a_cleanup_that_runs_a_renamed_step_warns_of_that(shop, caplog):
    await cancel_after_a_deploy(
        shop, ADDED.format("pass").replace("      await pay()", "-     await pay()\n+     await mail()")
    )
    await shop.work(15)
    assert shop.world.effects == "pay ship mail refund"
    assert caplog.text.count("has left out pay in a replay") == 1


REDONE = """
  @app.step(undoes=child)
  async def recall(): await world.do("recall")
  ---
  try:
-     await mail()
      await child.submit()
+     await mail()
  except (Exception, asyncio.CancelledError):
      await recall()
      raise
"""


@virtual
async def test_a_cleanup_does_not_run_a_subtask_that_the_cancelled_retry_was_redoing(shop):
    shop.world.failures["child"] = 1
    shop.start(REDONE)
    await shop.work()
    shop.deploy(program(REDONE, is_new=True))
    shop.retry()
    shop.world.seconds["child"] = 20
    await shop.crash()
    shop.handle.cancel()
    await shop.work(40)
    assert shop.world.effects == "mail child recall child recall"
    assert shop.tasks.get_task(f"{shop.task_id}~cleanup").state.value == "completed"


OUTLIVED = """
  @app.step(undoes=child)
  async def recall(): await world.do("recall")
  ---
  try:
      await pay()
-     await mail()
      await child.submit()
  except (Exception, asyncio.CancelledError):
      await recall()
      await refund()
      raise
"""


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize(
    ("slow", "failing", "effects"),
    [
        ("pay", "", "pay recall refund"),
        ("pay", "pay", "pay recall refund"),
        ("child", "", "pay child recall refund"),
        ("recall", "child", "pay child recall recall refund"),
        ("refund", "child", "pay child recall refund refund"),
    ],
)
@virtual
async def test_a_cleanup_ends_where_its_retry_was_although_an_earlier_try_got_further(
    shop, caplog, slow, failing, effects, crashes
):
    world = shop.world
    world.failures["child"] = 1
    shop.start(OUTLIVED)
    await shop.work()
    shop.deploy(program(OUTLIVED, is_new=True))
    shop.retry()
    world.seconds, world.failures[failing] = {slow: 100}, 1
    await shop.crash(5)
    world.seconds.clear()
    shop.handle.cancel()
    if crashes:
        world.seconds["refund"] = 100
        await shop.crash(5)
        world.seconds.clear()
    await shop.work(40)
    assert world.effects == f"pay mail child recall refund {effects}" + " refund" * crashes
    assert shop.tasks.get_task(f"{shop.task_id}~cleanup").state.value == "completed"
    assert "by hand" not in caplog.text

    world.failures.clear()
    shop.retry()
    await shop.finish()
    assert world.effects.endswith("refund pay child")
    assert (len(world.keys_of("pay")), len(world.keys_of("refund"))) == (3, 2)


FAILING = """
  @app.step(undoes={0})
  async def recall(): await world.do("recall")
  ---
  try:
      await pay()
+     await {1}
      await mail()
  except (Exception, asyncio.CancelledError):
      await recall()
      await refund()
      raise
"""


@pytest.mark.parametrize("slow", ["recall", "refund"])
@pytest.mark.parametrize(("name", "call"), [("ship", "ship()"), ("child", "child.submit()")])
@virtual
async def test_a_cleanup_does_not_repeat_an_added_call_that_has_failed_and_was_undone(shop, caplog, name, call, slow):
    world, text = shop.world, FAILING.format(name, call)
    world.seconds["mail"] = 100
    shop.start(text)
    await shop.crash()
    shop.deploy(program(text, is_new=True))
    world.seconds, world.failures[name] = {slow: 100}, 1
    await shop.crash(5)
    world.seconds.clear()
    shop.handle.cancel()
    await shop.work(15)
    cleanup = shop.tasks.get_task(f"{shop.task_id}~cleanup")
    assert cleanup.state.value == "completed"
    assert f"cannot get past {name}, which a deploy has added and which has failed" in caplog.text
    undos = " ".join(sorted(["recall", "refund", slow]))
    assert world.effects == f"pay mail {name} {undos}"

    shop.retry()
    await shop.finish()
    assert world.effects == f"pay mail {name} {undos} pay {name} mail"


UNDOING = """
  @app.step(undoes={name})
  async def recall(): await world.do("recall")
  ---
  try:
{calls}
      await mail()
  except (Exception, asyncio.CancelledError):
      await recall()
      await refund()
      raise
"""
IN_THE_WAY = {
    "added first": "+     await {call}\n      await pay()",
    "added later": "      await pay()\n+     await {call}",
    "moved ahead": "+     await {call}\n      await pay()\n      await alert()\n-     await {call}",
}


@pytest.mark.parametrize("is_rolled_back", [False, True])
@pytest.mark.parametrize("trouble", ["none", "crash in recall", "crash in refund", "failure of refund"])
@pytest.mark.parametrize(("name", "call"), [("ship", "ship()"), ("child", "child.submit()")])
@cases("calls", IN_THE_WAY)
@virtual
async def test_a_cleanup_runs_the_undos_if_an_added_call_fails_in_it(shop, calls, name, call, trouble, is_rolled_back):
    world, text = shop.world, UNDOING.format(name=name, calls=calls.format(call=call))
    world.seconds = {"alert": 100, "mail": 100}
    shop.start(text)
    await shop.crash()
    shop.deploy(program(text, is_new=True))
    what, undo = trouble.split()[0], trouble.split()[-1]
    world.seconds = {undo: 100} if what == "crash" else {}
    world.failures.update([name, undo] if what == "failure" else [name])
    shop.handle.cancel()
    cleanup = f"{shop.task_id}~cleanup"
    if what == "crash":
        await shop.crash(5)
        world.seconds.clear()
    await shop.work(40)
    if what == "failure":
        cleanup = shop.tasks.requeue(cleanup)
        await shop.work(15)
    assert shop.tasks.get_task(cleanup).state.value == "completed"
    assert world.labels[2:] == [name, *sorted(["recall", "refund", *([] if trouble == "none" else [undo])])]
    assert [len(world.keys_of(each)) for each in ("pay", "recall", "refund")] == [1, 1, 1]

    if is_rolled_back:
        shop.deploy(program(text))
    shop.retry()
    await shop.finish()
    assert [len(world.keys_of(each)) for each in ("pay", "recall", "refund")] == [2, 1, 1]


FINALLY = """
  try:
+     await ship()
      await pay()
  finally:
      await child.submit()
      await refund()
"""


@pytest.mark.parametrize("seconds", [0, 20], ids=["at once", "parked"])
@virtual
async def test_a_cleanup_runs_the_finally_once_if_an_added_call_fails_in_it(shop, seconds):
    shop.world.seconds = {"pay": 100, "child": seconds}
    shop.start(FINALLY)
    await shop.crash()
    shop.deploy(program(FINALLY, is_new=True))
    shop.world.failures["ship"] = 1
    shop.handle.cancel()
    await shop.work(40)
    assert shop.world.effects == "pay ship child refund"
    assert shop.tasks.get_task(f"{shop.task_id}~cleanup").state.value == "completed"
    shop.retry()
    await shop.finish()
    assert len(shop.world.keys_of("pay")) == 2


OWN_TRY = """
  @app.step(undoes=ship)
  async def recall(): await world.do("recall")
  ---
+ try: await ship()
+ except TaskFailed: await recall(); raise
  try:
      await pay()
      await mail()
  except asyncio.CancelledError:
      await refund()
      raise
"""


@virtual
async def test_why_tells_of_an_undo_that_a_completed_cleanup_could_not_reach(shop):
    world = shop.world
    world.seconds["mail"] = 100
    shop.start(OWN_TRY)
    await shop.crash()
    shop.deploy(program(OWN_TRY, is_new=True))
    world.seconds, world.failures["ship"] = {"recall": 100}, 1
    await shop.crash(5)
    world.seconds.clear()
    shop.handle.cancel()
    await shop.work(15)

    cleanup = shop.tasks.get_task(f"{shop.task_id}~cleanup")
    assert (cleanup.state.value, world.effects) == ("completed", "pay mail ship recall recall")
    gap = (
        ", but it cannot get past ship, which a deploy has added and which has failed, so no later `finally` or "
        "`except` has run; if there is one, do its work by hand. It has run recall"
    )
    assert why(shop, cleanup.id).endswith(f"{gap}.")
    assert why(shop, shop.task_id).endswith(f"{gap}; {NOT_UNDONE}.")


REMOVED = """
  try:
      await pay()
-     await ship()
  except (Exception, asyncio.CancelledError):
      await refund()
      raise
"""


@virtual
async def test_a_retry_pays_again_after_a_cancel_during_the_undo_if_a_deploy_has_removed_the_failed_call(shop):
    shop.world.seconds, shop.world.failures["ship"] = {"refund": 10}, 1
    shop.start(REMOVED)
    await shop.crash(3)
    shop.world.seconds.clear()
    shop.handle.cancel()
    await shop.work(15)
    shop.deploy(program(REMOVED, is_new=True))
    shop.retry()
    await shop.finish()
    assert shop.world.effects == "pay ship refund refund pay"
    assert len(shop.world.keys_of("pay")) == 2


UNREACHED = """
  @app.step(undoes={undone})
  async def recall(): await world.do("recall")
  ---
  try:
      await pay()
-     await alert()
      await {call}
  except (Exception, asyncio.CancelledError):
      await recall()
      await refund()
      raise
"""


@pytest.mark.parametrize("slow", ["recall", "refund"])
@pytest.mark.parametrize("has_undo", [True, False])
@pytest.mark.parametrize(("name", "call"), [("ship", "ship()"), ("child", "child.submit()")])
@virtual
async def test_a_retry_does_not_undo_again_for_a_failure_that_the_cleanup_has_not_reached(
    shop, name, call, has_undo, slow
):
    world, text = shop.world, UNREACHED.format(undone=name if has_undo else "pay", call=call)
    world.seconds["alert"] = 100
    shop.start(text)
    await shop.crash()
    shop.deploy(program(text, is_new=True))
    world.seconds, world.failures[name] = {slow: 100}, 1
    await shop.crash(5)
    world.seconds.clear()
    shop.deploy(program(text))
    shop.handle.cancel()
    await shop.work(15)
    assert shop.tasks.get_task(f"{shop.task_id}~cleanup").state.value == "completed"
    before = len(world.labels)
    assert world.labels[-1] == "refund"

    shop.deploy(program(text, is_new=True))
    shop.retry()
    await shop.finish()
    assert world.labels[before:] == ["pay", name]
    assert len(world.keys_of("pay")) == 2


@virtual
async def test_a_retry_keeps_a_failure_with_a_fallback_that_the_cleanup_has_not_reached(shop):
    fallback = "ship()\n      except TaskFailed: await mail()\n      await receive('never')"
    text = UNREACHED.replace("await {call}", "try: await {call}").format(undone="pay", call=fallback)
    shop.world.seconds["alert"] = 100
    shop.start(text)
    await shop.crash()
    shop.deploy(program(text, is_new=True))
    shop.world.failures["ship"] = 1
    await shop.crash(5)
    shop.deploy(program(text))
    shop.handle.cancel()
    await shop.work(15)
    shop.deploy(program(text, is_new=True))
    shop.retry()
    await shop.work(15)
    assert shop.world.effects == "pay alert ship mail recall refund pay"


@virtual
async def test_a_cleanup_fails_at_a_step_that_is_no_undo_in_the_handler_of_an_added_call(shop):
    text = FAILING.format("ship", "ship()").replace("await recall()", "await alert()")
    shop.world.seconds["mail"] = 100
    shop.start(text)
    await shop.crash()
    shop.deploy(program(text, is_new=True))
    shop.world.failures["ship"] = 1
    shop.handle.cancel()
    await shop.work(40)
    assert "`converge retry --changed`" in shop.tasks.get_task(f"{shop.task_id}~cleanup").error
    assert shop.world.effects == "pay mail ship"
