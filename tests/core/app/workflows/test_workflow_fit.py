"""A workflow runs nothing under code that does not fit its journal, and waits for code that does."""

import asyncio
import sys
from textwrap import indent

import pytest

from converge.app import App, check_workflows
from converge.coordination.approvals import Approvals
from converge.core._lineage import can_resume
from converge.inspection import Selector
from converge.ops import Operator
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import cases, program, virtual
from tests.core.app.workflows.workflow_shop import booking

shop = workflow_shop.shop

RENAMED = "- await pay()\n+ await mail()\n  await ship()"
MISFITS = {
    "renamed": (RENAMED, "calls mail where the task had called pay"),
    "added": ("  await pay()\n+ await mail()", "calls mail where the task had called receive('go')"),
    "removed": ("- await pay()\n  await ship()", "calls ship where the task had called pay"),
    "reordered": ("- await pay()\n  await ship()\n+ await pay()", "calls ship where the task had called pay"),
    "other arguments": ("- await pay(1)\n+ await pay(2)", "calls pay with other arguments than the task had"),
    "added wait": ("+ await sleep('s', 1)\n  await pay()", "calls sleep('s') where the task had called pay"),
    "subtask that is not awaited": ("  await pay()\n+ child.submit()", "calls child where the task had called receive"),
    "branch that is not awaited": (
        "+ async def side(): await mail()\n+ asyncio.create_task(side())\n  await pay()\n  await ship()",
        "calls mail where the task had called",
    ),
    "one more in a gather": (
        "- await gather(pay(), ship())\n+ await gather(pay(), mail(), ship())",
        "calls mail where the task had called ship",
    ),
    "returns": ("  await pay()\n+ if world.flag: return 1", "returns before it calls receive('go')"),
    "restarts": ("  await pay()\n+ await restart(1)", "calls restart() where the task had called receive('go')"),
    "raises": ("  await pay()\n+ 'a'.stirp()", "fails before it calls receive('go'): AttributeError"),
    "raises into a handler": (
        "  try:\n      await pay()\n+     'a'.stirp()\n  except Exception:\n      await refund()",
        "calls refund where the task had called receive('go'), after AttributeError",
    ),
    "a result of another type": (
        "  @app.step\n- async def look() -> int: return await world.do('look')\n"
        "+ async def look() -> list: ...\n  ---\n  await look()",
        "the stored result of look does not fit",
    ),
}


@pytest.mark.quick_cases("renamed")
@pytest.mark.guarantee("A workflow runs no step")
@cases(("text", "reason"), MISFITS)
@virtual
async def test_a_misfit_runs_nothing_says_why_and_ends_after_a_rollback(shop, text, reason):
    shop.start(text)
    old = shop.file.read_text()
    await shop.work()
    effects = shop.world.effects
    shop.edit(text)
    await shop.handle.send("go")
    async with shop.module.app.workers():
        await asyncio.sleep(100)
        assert shop.why().startswith("Waits for code that fits it: this code ") or "stored result" in reason
        assert reason in shop.why()
        assert "`changed()`, or run each changed call anew with `converge retry --changed` or `--fresh`" in shop.why()
    assert (shop.world.effects, shop.state) == (effects, "pending")
    assert [each.event for each in shop.tasks.history(shop.task_id)].count("claimed") == 2, "it is not tried again"
    shop.deploy(old)
    await shop.work()
    assert (shop.world.effects, shop.state) == (effects, "completed")


FITS = {
    "ahead of the task": ("  await pay()\n  await receive('go')\n+ await mail()\n  return 1", "pay mail"),
    "behind changed": ("+ if changed('m'): await mail()\n  await pay()", "pay"),
    "a helper": ("- await pay()\n+ async def helper(): await pay()\n+ await helper()", "pay"),
    "a renamed branch": (
        "- async def one(x): await pay(x)\n- await gather(one(1), one(2))\n"
        "+ async def each(x): await pay(x)\n+ await gather(each(1), each(2))",
        "pay:1 pay:2",
    ),
    "a kept name": (
        "- @app.step\n- async def bill(): await world.do('bill')\n"
        "+ @app.step(name='bill')\n+ async def invoice(): await world.do('bill')\n"
        "  ---\n- await bill()\n+ await invoice()",
        "bill",
    ),
    "a field with a default": (
        "  class Order(pydantic.BaseModel):\n      n: int\n+     note: str = ''\n"
        "  @app.step\n  async def bill(order: Order): await world.do('bill')\n  ---\n  await bill(Order(n=1))",
        "bill",
    ),
    "another timeout": (
        "  try:\n-     await asyncio.wait_for(receive('x'), 0.1)\n+     await asyncio.wait_for(receive('x'), 500)\n"
        "  except TimeoutError:\n      await pay()",
        "pay",
    ),
}


@pytest.mark.quick_cases("ahead of the task")
@cases(("text", "effects"), FITS)
@virtual
async def test_a_harmless_edit_fits(shop, text, effects):
    shop.start(text)
    await shop.work()
    shop.edit(text)
    await shop.finish()
    assert shop.world.effects == effects


@pytest.mark.parametrize(("old", "new"), [(True, False), (False, True)])
@virtual
async def test_an_approval_may_be_dropped_or_added(shop, old, new):
    text = "@app.step(approval={})\nasync def bill(): await world.do('bill')\n---\nawait bill()"
    shop.start(text.format(old))
    await shop.work()
    for request in Approvals(shop.store).waiting():
        Approvals(shop.store).approve(request.id, by="ann")
    await shop.work()
    shop.edit(text.format(new))
    await shop.finish()
    assert shop.world.effects == "bill"


@pytest.mark.quick
@virtual
async def test_a_fix_with_changed_fits_the_tasks_from_before_and_after_the_bad_deploy(shop):
    handles = []
    for body in "await pay(turn)", "await mail(turn)\nawait pay(turn)":
        shop.edit(body)
        handles.append(shop.module.job.submit(len(handles)).id)
        await shop.work()
    shop.edit("if changed('mail'): await mail(turn)\nif changed('later'): await ship()\nawait pay(turn)")
    for shop.task_id in handles:
        await shop.finish()
    assert shop.world.effects == "pay:0 mail:1 pay:1"


@virtual
async def test_a_rename_behind_the_first_difference_is_named_too(shop):
    await make_misfit(shop, "+ await mail()\n  await pay()\n- await ship()")
    shop.deploy(shop.file.read_text().replace("def ship", "def send"))
    await shop.work()
    assert "where the task had called pay; it also has no function ship" in shop.why()


async def make_misfit(shop, text=RENAMED, options=""):
    shop.start(text, options)
    await shop.work()
    shop.edit(text, options)
    await shop.handle.send("go")
    await shop.work()
    assert shop.state == "pending"


@pytest.mark.quick
@virtual
async def test_retry_changed_accepts_the_new_code_under_the_same_id(shop):
    await make_misfit(shop)
    assert shop.tasks.requeue(shop.task_id, changed=True) == shop.task_id
    await shop.work()
    assert (shop.world.effects, shop.state) == ("pay ship mail", "completed")


@virtual
async def test_a_selector_accepts_the_misfits_among_the_waiting_tasks(shop):
    await make_misfit(shop)
    shop.module.job.options(delay=1000).submit()
    await asyncio.sleep(1)
    report = Operator(shop.store).retry(Selector(name="job", statuses=["waiting"]), changed=True)
    await shop.work()
    assert (report.count, shop.state) == (1, "completed")


@virtual
async def test_retry_fresh_compensates_a_misfit_and_starts_over(shop):
    await make_misfit(shop, indent(booking(""), "  ") + "  await book('a')\n+ await mail()")
    shop.retry(fresh=True)
    await shop.finish()
    assert shop.world.effects == "book:a back:a=1 book:a mail"


@virtual
async def test_a_plain_retry_offers_a_misfit_again_after_a_fix_outside_the_code(shop):
    await make_misfit(shop, "  await pay()\n+ assert not world.flag")
    shop.world.flag = False
    await shop.work()
    assert shop.state == "pending"
    shop.retry()
    await shop.work()
    assert (shop.world.effects, shop.state) == ("pay", "completed")


@virtual
async def test_code_that_did_not_fit_gets_the_task_once_an_old_worker_has_restarted_it(shop):
    text = "+ if not turn: await mail()\n  await receive('go')\n  if not turn: await restart(1)\n  return turn"
    await make_misfit(shop, text)
    shop.deploy(program(text))
    await shop.work()
    shop.edit(text)
    assert await shop.finish() == 1


@virtual
async def test_a_misfit_holds_no_slot_of_a_limit_and_needs_one_after_a_rollback(shop):
    limit = "limits=[Limit(running=1)]"
    await make_misfit(shop, RENAMED, limit)
    misfit_id, shop.task_id = shop.task_id, shop.module.job.submit().id
    await shop.finish()
    assert shop.world.effects == "pay ship mail ship"
    shop.world.seconds["pay"], shop.task_id = 50, misfit_id
    shop.deploy(program(RENAMED, options=limit))
    shop.module.job.options(priority=1).submit()
    async with shop.module.app.workers():
        await asyncio.sleep(40)
        assert "under the limits" in shop.why()
        await asyncio.sleep(20)
    assert shop.state == "completed"


@virtual
async def test_a_dry_run_emits_sends_and_cancels_nothing(shop):
    other = "  @app.workflow\n  async def other(): return await receive('x')\n  ---\n"
    effects = "+ await emit(1)\n+ await other.handle(world.id).send('x', 1)\n+ other.handle(world.id).cancel()\n"
    text = other + effects + RENAMED
    shop.start(text)
    shop.world.id = shop.module.other.submit().id
    await shop.work()
    shop.edit(text)
    await shop.handle.send("go")
    await shop.work()
    assert "fits" in shop.why()
    assert shop.tasks.get_task(shop.world.id).state.value == "pending"
    assert not shop.store.list("stream:")


@virtual
async def test_a_failed_call_is_not_run_under_another_name(shop):
    shop.world.failures["pay"] = 1
    shop.start(RENAMED, "retries=1, backoff=50")
    await shop.work()
    shop.edit(RENAMED, "retries=1, backoff=50")
    await shop.work(100)
    assert (shop.world.effects, shop.state) == ("pay", "pending")


@virtual
async def test_a_retry_runs_a_failed_call_before_those_that_got_its_lock(shop):
    shop.world.failures["pay:1"] = 1
    text = """
        lock = asyncio.Lock()
        async def one(n):
            async with lock: await pay(n)
        for error in await gather(one(1), one(2), return_exceptions=True):
            if error: raise error
        """
    shop.start(text, "retries=1, backoff=50")
    await shop.work()
    shop.deploy(shop.file.read_text() + "# the next version\n")
    await shop.finish()
    assert shop.world.effects == "pay:1 pay:2 pay:1"


@pytest.mark.parametrize(
    "line", ["await pay(time.time())", "if world.flag: await pay()", "await pay()\nif not world.flag: return"]
)
@virtual
async def test_unchanged_code_that_is_not_deterministic_fails(shop, line):
    shop.start(line + "\nawait ship()")
    await shop.work()
    shop.world.flag, effects = False, shop.world.effects
    await shop.fail("the workflow is not deterministic: this code .* no deploy has changed it")
    assert shop.world.effects == effects


@virtual
async def test_a_deploy_of_an_imported_file_outside_the_project_is_a_deploy(shop, tmp_path_factory, monkeypatch):
    folder = tmp_path_factory.mktemp("library")
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    (folder / "shop_prices.py").write_text("PRICE = 1")
    try:
        shop.start("import shop_prices\n---\nawait pay(shop_prices.PRICE)")
        await shop.work()
        (folder / "shop_prices.py").write_text("PRICE = 22")
        del sys.modules["shop_prices"]
        shop.deploy(shop.file.read_text())
        await shop.handle.send("go")
        await shop.work()
    finally:
        sys.modules.pop("shop_prices", None)
    assert "calls pay with other arguments" in shop.why()


@virtual
async def test_no_kind_of_an_earlier_release_resumes_a_workflow_or_its_cleanup(shop):
    shop.start(booking("await book('a')"))
    await shop.work()
    shop.cancel()
    for task_id in shop.task_id, shop.task_id + "~cleanup":
        kind = shop.store.get(f"task:{task_id}")["journal_kind"]
        assert kind not in (None, "function", "worker", "cleanup:", "cleanup:function", "cleanup:worker")
        assert not can_resume("function", kind)


@virtual
async def test_a_worker_class_is_a_workflow_too(shop):
    source = """
class Clerk(Worker):
    durable = True
    async def work(self, task):
        await STEP()
        await receive("go")
clerk = app.add("clerk", Clerk)
---
await mail()"""
    shop.deploy(program(source.replace("STEP", "pay")))
    shop.task_id = shop.module.clerk.submit("x").id
    await shop.work()
    shop.deploy(program(source.replace("STEP", "mail")))
    await shop.module.clerk.handle(shop.task_id).send("go")
    await shop.work()
    assert "calls mail where the task had called pay" in shop.why()


def test_a_schedule_takes_durable_and_a_plain_function_is_no_workflow(converge_sandbox):
    app = App()

    async def nightly() -> None: ...

    def plain() -> None: ...

    with pytest.raises(TypeError, match="a workflow needs a coroutine function"):
        app.workflow(plain)
    with pytest.raises(TypeError, match="leave that option out"):
        app.workflow(durable=False)
    assert app.run(app.every("@daily", durable=True)(nightly).submit()) is None


@pytest.mark.parametrize("durable", [True, "strict", "1"])
@virtual
async def test_any_true_value_of_durable_makes_a_workflow(shop, durable):
    def deploy(**options):
        shop.deploy(program(RENAMED, **options).replace("@app.workflow(", f"@app.task(durable={durable!r}"))

    deploy()
    shop.task_id = shop.module.job.submit().id
    await shop.work()
    deploy(is_new=True)
    await shop.handle.send("go")
    await shop.work()
    assert shop.why().startswith("Waits for code that fits it")
    assert shop.world.effects == "pay ship"


@pytest.mark.parametrize("paid_before", [0, 2], ids=["first call", "later call"])
@virtual
async def test_a_crash_as_a_step_pays_and_a_deploy_give_it_no_second_key(shop, paid_before):
    text = f"""
      @app.step
      async def quick(): pass
      ---
      for number in range({paid_before}): await pay(number)
      await quick()
    - await pay("old")
    + await pay("new")
    """
    shop.start(text)
    do, records_at_payment = shop.world.do, []

    async def do_and_copy_the_store(*arguments):
        records_at_payment.append(shop.records())
        return await do(*arguments)

    shop.world.do = do_and_copy_the_store
    await shop.work()
    shop.restart_from(records_at_payment[-1], program(text, is_new=True))
    await shop.work(100)
    assert "pay:new" not in shop.world.labels
    assert "calls pay with other arguments than the task had" in shop.why()


@virtual
async def test_a_cleanup_fits_after_a_deploy_though_the_cancelled_call_had_not_begun(shop):
    text = """
      try:
          await pay()
          await ship()
          await receive("paid")
      except asyncio.CancelledError:
          await sleep("before the refund", 60)
          await refund()
          raise
    + await mail()
    """
    shop.start(text)
    after_pay = [records for records in await shop.states_after_each_write() if "'pay'" in repr(records)]
    assert any("'ship'" not in repr(records) for records in after_pay)
    for records in after_pay:
        shop.restart_from(records, program(text))
        shop.world.labels.clear()
        shop.cancel()
        await shop.work(30)
        shop.edit(text)
        await shop.work(100)
        assert shop.world.effects == "refund", shop.why("~cleanup")


@virtual
async def test_check_names_a_compensation_that_a_restart_has_carried_and_the_code_has_lost(shop):
    text = booking("if turn == 0:\n    await book('a')\n    await restart(1)")
    shop.start(text, options="on_restart='carry'")
    states = await shop.states_after_each_write()
    just_restarted = [records for records in states if "'round'" in repr(records) and "'go'" not in repr(records)][-1]
    shop.restart_from(just_restarted, program(text.replace("back", "undo"), options="on_restart='carry'"))
    shop.store.shared = True
    (verdict,) = [each async for each in check_workflows(str(shop.file))]
    assert verdict["misfit"] == "this code has no step back, which the task keeps as a compensation"
