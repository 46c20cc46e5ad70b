"""Undos, where they meet deploys, cancels, crashes and the retries of subtasks."""

import asyncio

import pytest

from converge.coordination.errors import InvalidTransition
from converge.core.errors import StoreUnavailable
from converge.extensions.storage.memory import MemoryStore
from tests.core.features.durable import durable_programs
from tests.core.features.durable.durable_programs import cases, program, virtual
from tests.core.features.durable.test_durable_cancels import NOT_UNDONE, why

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


SAGA = "await pay()\ntry: await ship()\nexcept TaskFailed:\n    await refund()\n    raise"


@cases(
    ("ending", "retries", "effects"),
    {
        "no retries": ("", 0, "pay ship refund"),
        "one retry": ("", 1, "pay ship refund pay ship refund"),
        "gives up": (" GiveUp('no ship')", 1, "pay ship refund"),
    },
)
@virtual
async def test_a_crash_between_an_undo_and_the_failure_grants_no_retry(shop, ending, retries, effects):
    shop.world.failures["ship"], shop.world.seconds["refund"] = 9, 2
    shop.start(SAGA + ending, f"retries={retries}, backoff=100")
    key = f"task:{shop.task_id}"
    async with shop.module.app.workers():
        await asyncio.sleep(1)
        running = {each: shop.store.get(each) for each in shop.store.list()}
        await asyncio.sleep(5)
        journal = {each: shop.store.get(each) for each in shop.store.list("journal:")}
        assert shop.store.get(key)["failures"] == 1
    shop.store = MemoryStore()
    shop.store.put_many(running | journal)
    shop.deploy(shop.file.read_text())
    shop.tasks.release_orphans(running[key]["assigned_to"])
    error = await shop.fail("ship$")
    assert (shop.world.effects, error.raised(ConnectionRefusedError)) == (effects, not ending)
    shop.world.failures.clear()
    shop.retry()
    if not ending:
        await shop.finish()
        assert shop.world.effects == f"{effects} pay ship"


NESTED = """\
@app.task(durable=True)
async def deliver(): await child.submit()
@app.step(undoes=deliver)
async def recall(): await world.do("recall")
---
try: await deliver.submit()
except TaskFailed:
    await recall()
    raise"""


@virtual
async def test_a_subtask_that_has_an_undo_is_retried_only_through_its_parent(shop):
    shop.world.failures["child"] = 1
    shop.start(NESTED)
    await shop.fail("child")
    subtasks = [each.id for each in shop.tasks.list_tasks() if each.parent_id]
    assert len(subtasks) == 2
    for each in subtasks:
        with pytest.raises(InvalidTransition, match=f"task {shop.task_id} has a step that undoes it; retry that task"):
            shop.tasks.requeue(each)
    shop.retry()
    await shop.finish()
    assert shop.tasks.requeue_many(subtasks) == dict.fromkeys(subtasks, shop.task_id)
    await shop.work()
    assert shop.world.effects == "child recall child"


@virtual
async def test_a_parent_that_has_not_run_its_undo_resumes_the_subtask(shop):
    shop.world.failures["child"] = 1
    shop.start(NESTED.replace("except TaskFailed", "except KeyError"))
    await shop.fail("child")
    shop.retry()
    await shop.finish()
    assert (shop.world.effects, len(shop.world.keys_of("child"))) == ("child child", 1)


CANCELLED = """
  try:
-     await pay()
-     await mail()
{}
      await receive("go")
  except asyncio.CancelledError:
      await refund()
      raise
  return 1
"""


@cases("new", {"moved": "+     await mail()\n+     await pay()", "removed": "+     await pay()"})
@virtual
async def test_old_code_retries_a_task_whose_calls_new_code_has_undone(shop, new):
    text = CANCELLED.format(new)
    shop.start(text)
    await shop.work()
    shop.deploy(program(text, is_new=True))
    shop.handle.cancel()
    await shop.work(15)
    shop.deploy(program(text))
    shop.retry()
    await shop.finish()
    assert shop.world.effects == "pay mail refund pay"


@cases(
    ("seconds", "effects"),
    {"before the retry": (1, "pay ship refund"), "during the retry": (150, "pay ship refund pay ship refund")},
)
@virtual
async def test_a_cancel_does_not_undo_again_what_a_failed_attempt_has_undone(shop, seconds, effects):
    shop.world.failures["ship"] = 1
    body = "try:\n    await pay(); await ship(); await receive('never')\nfinally: await refund()"
    shop.start(body, "retries=1, backoff=100")
    await shop.work(seconds)
    shop.handle.cancel()
    await shop.work(15)
    assert shop.world.effects == effects
    assert not shop.tasks.open_among(shop.tasks.find_ids(""))


@virtual
async def test_the_cleanup_of_a_retry_that_was_undoing_a_failure_completes(shop):
    shop.world.seconds = {"ship": 100}
    shop.start("try:\n    await pay(); await ship()\nfinally: await refund()")
    await shop.work()
    shop.handle.cancel()
    await shop.work(15)
    shop.world.seconds, shop.world.failures["ship"] = {"refund": 100}, 1
    shop.retry()
    await shop.crash()
    shop.world.seconds.clear()
    shop.handle.cancel()
    await shop.work(15)
    assert shop.tasks.get_task(f"{shop.task_id}~cleanup").state.value == "completed"
    assert len(shop.world.keys_of("refund")) == 2


@cases(
    ("body", "effects"),
    {
        "steps": ("await pay(); await ship()", "pay ship refund pay"),
        "the undone step is the last": ("await pay()", "pay refund pay"),
        "branches": ("await gather(pay(), ship())", "pay ship refund pay"),
        "a subtask that is not awaited": (
            "await pay(); await ship(); child.submit()",
            "pay ship child refund pay child",
        ),
    },
)
@virtual
async def test_a_task_that_is_cancelled_after_its_last_step_is_cleaned_up(shop, body, effects):
    shop.world.seconds["pay"] = 2
    shop.start(f"try: {body}\nexcept asyncio.CancelledError:\n    await refund()\n    raise\nreturn 1")
    async with shop.module.app.workers():
        await asyncio.sleep(1)
        running = {each: shop.store.get(each) for each in shop.store.list()}
        await shop.handle
        await asyncio.sleep(1)
    journal = {each: shop.store.get(each) for each in shop.store.list("journal:")}
    shop.store = MemoryStore()
    shop.store.put_many(running | journal)
    shop.deploy(shop.file.read_text())
    shop.handle.cancel()
    await shop.work(15)
    assert shop.tasks.get_task(f"{shop.task_id}~cleanup").state.value == "completed"
    assert shop.world.labels[-1] == "refund"
    shop.retry()
    await shop.finish()
    assert shop.world.effects == effects
    assert len(shop.world.keys_of("pay")) == 2


ADDED_BEFORE = """
+ await mail()
  try:
      await pay()
      await ship()
  except asyncio.CancelledError:
      await refund()
      raise
"""


@virtual
async def test_a_cancel_during_a_step_that_a_deploy_has_added_before_the_try_is_cleaned_up(shop):
    shop.world.seconds = {"ship": 100, "mail": 100}
    shop.start(ADDED_BEFORE)
    await shop.crash()
    shop.deploy(program(ADDED_BEFORE, is_new=True))
    await shop.crash()
    assert shop.world.effects == "pay ship mail"
    shop.world.seconds.clear()
    shop.handle.cancel()
    await shop.work(15)
    assert shop.world.effects == "pay ship mail mail refund"
    assert len(shop.world.keys_of("mail")) == 1


REORDERED = """
  try:
-     await pay()
      await mail()
+     await asyncio.sleep(100)
+     await pay()
  except asyncio.CancelledError:
      await refund()
      raise
"""


@virtual
async def test_a_retry_goes_on_when_builds_that_order_its_calls_otherwise_take_turns(shop):
    shop.world.seconds = {"mail": 100}
    shop.start(REORDERED)
    await shop.work()
    shop.handle.cancel()
    await shop.work(15)
    shop.deploy(program(REORDERED, is_new=True))
    shop.world.seconds.clear()
    shop.retry()
    await shop.crash()
    shop.deploy(program(REORDERED))
    await shop.finish()
    assert (len(shop.world.keys_of("pay")), len(shop.world.keys_of("mail"))) == (2, 1)


SUBTASK_MOVED_FORWARD = """
  try:
+     await child.submit()
      await pay()
      await ship()
-     await child.submit()
  except (Exception, asyncio.CancelledError):
      await refund()
      raise
"""


@virtual
async def test_a_cancel_during_a_subtask_that_a_deploy_has_moved_forward_is_cleaned_up(shop):
    shop.world.seconds = {"ship": 100, "child": 100}
    shop.start(SUBTASK_MOVED_FORWARD)
    await shop.crash()
    shop.deploy(program(SUBTASK_MOVED_FORWARD, is_new=True))
    await shop.crash()
    shop.handle.cancel()
    await shop.work(15)
    assert shop.world.effects == "pay ship child refund"
    assert shop.tasks.get_task(f"{shop.task_id}~cleanup").state.value == "completed"


EVENT_GAINS_A_FIELD = """
  @dataclasses.dataclass
  class Sold:
      number: int
+     channel: str = "web"
  sales = app.topic("sales", Sold)
  @sales.subscribe(each="deployment")
  async def receipt(sold: Sold) -> None:
      await world.do("mail", "")
  ---
  await sales.publish(Sold(7))
"""


@virtual
async def test_an_event_is_published_once_when_a_deploy_adds_a_field_with_a_default(shop):
    shop.start(EVENT_GAINS_A_FIELD)
    await shop.work()
    shop.deploy(program(EVENT_GAINS_A_FIELD, is_new=True))
    await shop.finish()
    assert shop.world.effects == "mail"


def with_prefix(records, prefix):
    return [value for key, value in records.items() if key.startswith(prefix)]


@virtual
async def test_an_event_keeps_its_one_task_wherever_a_crash_precedes_that_deploy(shop):
    shop.start(EVENT_GAINS_A_FIELD)
    states = [each for each in await shop.states_after_each_write() if len(with_prefix(each, "task:")) == 2]
    assert len(states) > 1
    for records in states:
        shop.restart_from(records, program(EVENT_GAINS_A_FIELD, is_new=True))
        await shop.finish()
        assert len(shop.tasks.list_tasks()) == 2


POLLS = """
  class Courier(Member):
      def bid(self, item):
          return 4
      def vote(self, question, options):
          return "yes"
  couriers = app.pool("couriers", governance="democratic")
  couriers.add(app.add("van", Courier))
  ---
  await couriers.{call}
"""


@pytest.mark.parametrize(
    ("call", "prefix", "end"),
    [("auction(7)", "auction:", "ended_at"), ("vote(7, ['yes', 'no'])", "ballot:", "closed_at")],
)
@virtual
async def test_a_cancel_ends_the_poll_of_a_task_that_crashed_while_it_opened_it(shop, call, prefix, end):
    shop.start(POLLS.format(call=call))
    first = next(each for each in await shop.states_after_each_write() if with_prefix(each, prefix))
    shop.restart_from(first, shop.file.read_text())
    assert [poll[end] for poll in with_prefix(first, prefix)] == [None]
    shop.tasks.cancel_task(shop.task_id)
    assert [poll["is_withdrawn"] for poll in with_prefix(shop.records(), prefix)] == [True]


@pytest.mark.parametrize(
    ("text", "prefix"),
    [
        (EVENT_GAINS_A_FIELD.replace("---\n", "---\n  await pay()\n"), "task:"),
        (POLLS.format(call="auction(7)").replace("---\n", "---\n  await pay()\n"), "auction:"),
        (POLLS.format(call="vote(7, ['yes', 'no'])").replace("---\n", "---\n  await pay()\n"), "ballot:"),
        ("await pay()\nawait child.submit()", "task:"),
    ],
    ids=["event", "auction", "vote", "subtask"],
)
@virtual
async def test_an_effect_in_the_store_does_not_overtake_the_record_of_its_call(shop, text, prefix):
    """Or a crash between the two, and a deploy that changes the arguments, would repeat the effect unnoticed."""
    shop.start(text)
    write, is_stalled = shop.store.compare_and_set, True

    def stall_after_pay(key, value, version):
        if is_stalled and key.startswith("journal:") and any(f.get("name", "pay") != "pay" for _, f in value["calls"]):
            raise StoreUnavailable("the journal is slow")
        return write(key, value, version)

    def effects():
        return [key for key in shop.store.list(prefix) if key != f"task:{shop.task_id}"]

    shop.store.compare_and_set = stall_after_pay
    async with shop.module.app.workers():
        await asyncio.sleep(2)
        during_the_stall, is_stalled = effects(), False
        await asyncio.sleep(20)
    assert (during_the_stall, len(effects())) == ([], 1)


@pytest.mark.parametrize("endings", ["f", "c", "ff", "fc", "cf", "cc"])
@cases(
    ("handlers", "failed", "completed"),
    {
        "finally": ("except BaseException: await refund(); raise\nfinally: await alert()", "refund alert", " alert"),
        "after the undo": ("except BaseException: await refund(); await alert(); raise", "refund alert", ""),
        "before the undo": ("except BaseException: await alert(); await refund(); raise", "alert refund", ""),
    },
)
@virtual
async def test_a_retry_that_redoes_a_call_runs_its_marked_handlers_again(shop, handlers, failed, completed, endings):
    shop.start(f"try: await pay(); await ship()\n{handlers}")
    for ending in endings:
        if ending == "f":
            shop.world.failures["ship"] = 1
            await shop.fail("ship")
        else:
            shop.world.seconds["ship"] = 100
            await shop.crash(5)
            shop.world.seconds.clear()
            shop.handle.cancel()
            await shop.work(15)
        shop.retry()
    await shop.finish()
    assert shop.world.effects == f"pay ship {failed} " * len(endings) + f"pay ship{completed}"
    assert len(shop.world.keys_of("alert")) == shop.world.labels.count("alert")


@cases(
    ("handler", "effects"),
    {
        "no undo": ("await alert()", "pay ship alert ship ship"),
        "not marked": ("await refund(); await mail()", "pay ship refund mail pay ship refund pay ship"),
    },
)
@virtual
async def test_other_handlers_keep_their_results_in_a_retry(shop, handler, effects):
    shop.world.failures["ship"] = 2
    shop.start(f"try: await pay(); await ship()\nexcept BaseException: {handler}; raise")
    for _ in range(2):
        await shop.fail("ship")
        shop.retry()
    await shop.finish()
    assert shop.world.effects == effects


# -- an undo that has not run

WAITS_IN_TRY = "await pay()\ntry: await receive('never')\nexcept TaskFailed: await refund()\n"


@cases(
    ("handler", "effects", "ending"),
    {
        "another cleanup": ("finally: await alert()", "pay alert", f"~cleanup is done; {NOT_UNDONE}."),
        "the undo": ("finally: await refund()", "pay refund", "~cleanup is done."),
    },
)
@virtual
async def test_an_undo_is_reported_once_the_cleanup_has_ended_without_it(shop, caplog, handler, effects, ending):
    shop.start(WAITS_IN_TRY + handler)
    await shop.work()
    shop.handle.cancel()
    assert NOT_UNDONE not in why(shop, shop.task_id)
    await shop.work(15)
    assert shop.world.effects == effects
    assert why(shop, shop.task_id).endswith(ending)
    assert caplog.messages.count(f"task {shop.task_id} has ended, and {NOT_UNDONE}") == ("refund" not in effects)


@virtual
async def test_why_reports_the_undo_of_a_cancelled_task_that_has_no_cleanup(shop):
    shop.start(WAITS_IN_TRY)
    await shop.work()
    shop.handle.cancel()
    await shop.work(15)
    assert (shop.world.effects, len(shop.tasks.list_tasks())) == ("pay", 1)
    assert why(shop, shop.task_id).endswith(f"; {NOT_UNDONE}.")


@cases(
    ("failing", "caught", "effects", "is_reported"),
    {
        "the undo is not reached": ("ship", "KeyError", "pay ship", True),
        "the undo has run": ("ship", "TaskFailed", "pay ship refund", False),
        "the undone step has failed": ("pay", "KeyError", "pay", False),
    },
)
@virtual
async def test_a_final_failure_reports_an_undo_that_is_owed(shop, caplog, failing, caught, effects, is_reported):
    shop.world.failures[failing] = 1
    shop.start(SAGA.replace("TaskFailed", caught))
    await shop.fail(failing)
    assert shop.world.effects == effects
    assert (NOT_UNDONE in why(shop, shop.task_id)) == is_reported
    assert caplog.messages.count(f"task {shop.task_id} has ended, and {NOT_UNDONE}") == is_reported


@virtual
async def test_an_undo_is_reported_only_when_no_retry_is_left(shop, caplog):
    shop.world.failures["ship"] = 2
    shop.start(SAGA.replace("TaskFailed", "KeyError"), "retries=1, backoff=100")
    await shop.work()
    assert (shop.state, shop.world.effects) == ("pending", "pay ship")
    assert NOT_UNDONE not in caplog.text + why(shop, shop.task_id)
    await shop.fail("ship")
    assert (shop.world.effects, caplog.text.count(NOT_UNDONE)) == ("pay ship ship", 1)
    assert NOT_UNDONE in why(shop, shop.task_id)
    shop.retry()
    await shop.finish()
    assert not [task.id for task in shop.tasks.list_tasks() if NOT_UNDONE in why(shop, task.id)]


TWO_UNDOS = "@app.step(undoes=pay)\nasync def void(): ...\n---\n"


@cases(
    ("text", "report"),
    {
        "one of two": ("await pay('a'); await pay('b'); await refund('a')", f"; {NOT_UNDONE} for 1 of 2 calls."),
        "both": ("await pay('a'); await pay('b'); await refund('a'); await refund('b')", None),
        "either undo": (TWO_UNDOS + "await pay(); await void(); refund", None),
        "neither undo": (TWO_UNDOS + "await pay(); refund", "; refund or void, which undoes pay, has not run."),
        "an undo of two steps": (
            "@app.step(undoes=(pay, mail))\nasync def void(): ...\n---\nawait pay(); await mail()",
            "; void, which undoes pay, has not run; void, which undoes mail, has not run.",
        ),
    },
)
@virtual
async def test_each_call_needs_an_undo_of_its_own(shop, text, report):
    shop.start(text)
    await shop.work()
    shop.handle.cancel()
    sentence = why(shop, shop.task_id)
    assert sentence.endswith(report) if report else "has not run" not in sentence
