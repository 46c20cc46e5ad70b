"""A long timer keeps its end when its code is edited or its process is killed, and older journals still replay."""

import asyncio
import time

import pytest

from converge.app import check_workflows
from converge.core._store.task_layout import JOURNAL, wake_up
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import cases, virtual

shop = workflow_shop.shop

OFFER = "  with contextlib.suppress(TimeoutError):\n"
EDITS = {
    "another duration": "- await asyncio.sleep(600)\n+ await asyncio.sleep(900)",
    "another constant": "- PAUSE = 600\n+ PAUSE = 900\n  await asyncio.sleep(PAUSE)",
    "another timeout": f"{OFFER}-     await asyncio.wait_for(receive('a'), 600)\n"
    "+     await asyncio.wait_for(receive('a'), timeout=900)",
    "into a helper": "+ async def rest(): await asyncio.sleep(600)\n- await asyncio.sleep(600)\n+ await rest()",
    "into a branch": "+ async def rest(): await asyncio.sleep(600)\n- await asyncio.sleep(600)\n+ await gather(rest())",
    "after a new step": "+ await mail()\n  await asyncio.sleep(600)",
    "after a new sleep": "+ await asyncio.sleep(100)\n  await asyncio.sleep(600)",
    "within a new timeout": f"{OFFER}-     await asyncio.wait_for(receive('a'), 600)\n"
    "+     async with asyncio.timeout(5_000):\n+         await asyncio.wait_for(receive('a'), 600)",
}


@cases("text", EDITS)
@virtual
async def test_an_edit_leaves_the_end_as_it_was(shop, text, monkeypatch):
    monkeypatch.syspath_prepend(shop.file.parent)  # as `check_workflows` would, for good
    monkeypatch.setattr(shop.store, "shared", True)  # that runs in this process, so it does see the task
    text = f"  await pay()\n{text}\n  await ship()\n  return 1"
    shop.start(text)
    await shop.work(300)
    shop.edit(text)
    assert [verdict["misfit"] async for verdict in check_workflows(str(shop.file))] == [None]
    shop.store.put(*wake_up(shop.task_id))
    await shop.work(150)
    shop.store.put(*wake_up(shop.task_id))
    await shop.work(200)
    assert shop.state == "completed"
    assert shop.world.times[-1] - shop.world.times[0] == pytest.approx(600, abs=2)


@virtual
async def test_a_new_sleep_is_passed_if_the_branches_after_it_have_made_their_calls(shop):
    text = """
          async def send(item): await mail(item)
          async def send_all():
        +     await asyncio.sleep(600)
              await gather(send("a"), send("b"))
          await gather(send_all())
    """
    shop.start(text)
    await shop.work()
    shop.edit(text)
    await shop.handle.send("go")
    await shop.work(2)
    assert (shop.state, shop.world.effects) == ("completed", "mail:a mail:b")


REMINDER = """
    - async def remind():
    -     await asyncio.sleep(600)
    + async def nudge():
    +     await asyncio.sleep(700)
          await mail()
      await pay()
    - reminder = asyncio.create_task(remind())
    + reminder = asyncio.create_task(nudge())
      try: await asyncio.wait_for(receive("accept"), 750)
      except TimeoutError: await ship()
      reminder.cancel()
      await receive("go")
      return 1
"""


@pytest.mark.parametrize("deployed_at", [50, 650, 800])
@virtual
async def test_a_deploy_may_rename_a_branch_and_change_its_sleep(shop, deployed_at):
    shop.start(REMINDER)
    await shop.work(deployed_at)
    shop.edit(REMINDER)
    for _ in range(8):
        shop.store.put(*wake_up(shop.task_id))
        await shop.work(100)
    await shop.finish()
    assert shop.world.effects == "pay mail ship"
    assert [at - shop.world.times[0] for at in shop.world.times] == pytest.approx([0, 600, 750], abs=2)


@virtual
async def test_after_an_edit_each_round_of_a_loop_still_sleeps(shop):
    text = (
        "  for lap in range(3):\n      await pay(lap)\n-     await asyncio.sleep(100)\n+     await asyncio.sleep(200)"
    )
    shop.start(text)
    await shop.work(150)
    shop.edit(text)
    await shop.work(60)
    assert [round(at - shop.world.times[0]) for at in shop.world.times] == [0, 100, 200]
    assert "Sleeps until" in shop.why()


@virtual
async def test_a_kill_right_after_a_sleep_has_begun_keeps_its_end(shop):
    shop.start("await asyncio.sleep(600)\nawait pay()\nreturn 1")
    began_at = time.time()
    await shop.crash(0.01)  # before the task is parked
    await asyncio.sleep(500)
    await shop.work(101)
    assert shop.world.times == pytest.approx([began_at + 600], abs=1)


@virtual
async def test_a_step_under_a_timeout_is_stored_before_it_acts(shop):
    shop.start("""
        @app.step
        async def send(n: int):
            world.states.append({key: store.get(key) for key in store.list()})
        ---
        await send(1)
        async with asyncio.timeout(600):
            await send(2)
            await send(3)
        return 1
    """)
    shop.world.states = []
    await shop.work()
    shop.restart_from(shop.world.states[-1], shop.file.read_text())  # a kill within the last step
    await asyncio.sleep(900)
    await shop.work()
    assert shop.state == "completed"


@pytest.mark.parametrize("call", ["pay()", "child.submit()"])
@virtual
async def test_other_code_fits_a_task_whose_timeout_has_kept_a_call_from_beginning(shop, call):
    text = f"""
          try:
              async with asyncio.timeout(600):
                  await sleep("think", 100)
                  await {call}
          except TimeoutError:
              await mail()
        + pass
    """
    shop.start(text)
    await shop.work()
    await asyncio.sleep(900)
    await shop.work()
    shop.edit(text)
    await shop.finish()
    assert shop.world.effects == "mail"


PASSED = {
    "a sleep": "await asyncio.sleep(600)",
    "a sleep beside a step": "await gather(asyncio.sleep(600), mail())",
    "a timeout": "with contextlib.suppress(TimeoutError):\n    await asyncio.wait_for(receive('a'), 600)",
    "a timeout as a branch": "await gather(asyncio.wait_for(receive('a'), 600), return_exceptions=True)",
}


@cases("text", PASSED)
@virtual
async def test_a_journal_without_stored_ends_does_not_wait_again(shop, text):
    shop.start(f"{text}\nawait pay()")
    await shop.work(700)
    # Before ends were stored, a timer that is a whole branch had no fact either.
    dropped = ("#due:", "#timer:") if "gather" in text else "#due:"
    records = shop.records()
    for key, page in records.items():
        if key.startswith(JOURNAL) and "marks" in page:
            page["marks"] = [mark for mark in page["marks"] if not mark[0].startswith(dropped)]
    shop.restart_from(records, shop.file.read_text() + "# Deployed again.\n")
    effects = shop.world.effects

    await shop.handle.send("go")
    await shop.work(2)
    assert (shop.state, shop.world.effects) == ("completed", effects)
