"""Replays of a workflow after its code, or a value that it reads outside steps, has changed."""

from itertools import product

import pytest

from converge.app import TaskFailed
from converge.coordination.approvals import Approvals
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import cases, sample, virtual

shop = workflow_shop.shop

ADVICE = r"Compute .* in a step.*`converge retry"

# With the flag each one pays, and without it each one ships.
CHOICES = {
    "if and else": "if world.flag:\n    await pay()\nelse:\n    await ship()",
    "conditional expression": "await (pay() if world.flag else ship())",
    "match": "match world.flag:\n    case True: await pay()\n    case _: await ship()",
    "early return": """
        async def choose():
            if world.flag:
                return await pay()
            return await ship()
        ---
        await choose()""",
    "try and except": "try:\n    1 / world.flag\n    await pay()\nexcept ZeroDivisionError:\n    await ship()",
    "dict": "await {True: pay, False: ship}[world.flag]()",
    "helpers": """
        async def one(): await pay()
        async def other(): await ship()
        ---
        if world.flag: await one()
        else: await other()""",
    "subtasks": """
        @app.task
        async def pay(): await world.do("pay")
        @app.task
        async def ship(): await world.do("ship")
        ---
        if world.flag: await pay.submit()
        else: await ship.submit()""",
    "gather": "if world.flag: await gather(sleep('a', 0), pay())\nelse: await gather(sleep('a', 0), ship())",
    "extra step": "if not world.flag:\n    await ship()\nawait pay()",
}


async def deployed(shop, text, seconds=1):
    """Run the old version of a program for a while, and deploy the new one."""
    shop.start(text)
    await shop.work(seconds)
    shop.edit(text)


async def reason_to_wait(shop):
    """Wake the task, which the code does not fit, and return what `converge why` says."""
    await shop.handle.send("go")
    await shop.work(100)
    assert shop.state == "pending"
    return shop.why()


@cases("text", CHOICES, 4)
@virtual
async def test_unchanged_code_takes_no_other_path_until_an_operator_allows_it(shop, text):
    shop.start(text, "retries=3")
    await shop.work()
    shop.world.flag = False
    await shop.fail(f"calls ship where the task had called pay.*{ADVICE} --changed")
    shop.retry()
    await shop.fail("calls ship where the task had called pay")
    assert shop.world.effects == "pay"
    shop.retry(changed=True)
    await shop.finish()
    assert shop.world.effects == "pay ship"


@cases("text", CHOICES, 4)
@virtual
async def test_the_other_arm_is_still_refused_after_an_unrelated_deploy(shop, text):
    shop.start(text)
    await shop.work()
    shop.world.flag = False
    shop.deploy(f"# a comment\n{shop.file.read_text()}")
    assert "calls ship where the task had called pay" in await reason_to_wait(shop)
    assert shop.world.effects == "pay"


# The program, all effects, and the number of the effect whose result each variable has at the end.
EDITS = {
    "moved into a helper": (
        "+ async def bill(): return await pay()\n  ---\n- a = await pay()\n+ a = await bill()\n  b = await ship()",
        "pay ship",
        {"a": 1, "b": 2},
    ),
    "moved out of a helper": (
        "- async def bill(): return await pay()\n  ---\n- a = await bill()\n+ a = await pay()\n  b = await ship()",
        "pay ship",
        {"a": 1, "b": 2},
    ),
    "wrapped in gather": (
        "- a = await pay(1)\n- b = await pay(2)\n+ b, a = await gather(pay(2), pay(1))\n  c = await ship()",
        "pay:1 pay:2 ship",
        {"a": 1, "b": 2, "c": 3},
    ),
    "reformatted": (
        "- a = await pay('x')\n+ a = await pay(\n+     \"x\",  # why\n+ )\n  b = await pay('x')",
        "pay:x pay:x",
        {"a": 1, "b": 2},
    ),
    "variable renamed": ("- a = await pay()\n+ c = await pay()\n  b = await pay()", "pay pay", {"c": 1, "b": 2}),
}


@cases(("text", "effects", "results"), EDITS)
@virtual
async def test_after_an_edit_each_call_has_its_own_result(shop, text, effects, results):
    await deployed(shop, text)
    assert (await shop.finish(), shop.world.effects) == (results, effects)


@pytest.mark.parametrize(
    "line",
    sample(
        ["async with asyncio.timeout(60):", "async with asyncio.timeout(0.5) as limit:", "with anyio.fail_after(2):"], 3
    ),
)
@virtual
async def test_a_timeout_that_has_fired_stays_fired_when_it_is_edited(shop, line):
    shop.world.seconds["pay"] = 5
    text = f"""
        try:
      -     async with asyncio.timeout(0.5):
      +     {line}
                a = await pay()
        except TimeoutError:
            b = await mail()"""
    await deployed(shop, text)
    shop.world.seconds.clear()
    assert (await shop.finish(), shop.world.effects) == ({"b": 2}, "pay mail")


MODELS = {
    "pydantic": ("class {}(pydantic.BaseModel):", "pydantic.Field(default_factory=list)"),
    "dataclass": ("@dataclasses.dataclass(kw_only=True)\nclass {}:", "dataclasses.field(default_factory=list)"),
    "attrs": ("@attrs.define(kw_only=True)\nclass {}:", "attrs.Factory(list)"),
    "msgspec": ("class {}(msgspec.Struct, kw_only=True):", "msgspec.field(default_factory=list)"),
}
# The decorator, how it is called, and the seconds that it takes.
CALLEES = {
    "step": ("app.step", "book", 0),
    "approved step": ("app.step(approval=True)", "book", 0),
    "step that waits for approval": ("app.step(approval=True)", "book", 0),
    "finished subtask": ("app.task", "book.submit", 0),
    "running subtask": ("app.task", "book.submit", 5),
    "ask": ("app.agent", "book.ask", 0),
}


def booking(model, callee, more=""):
    """Return a program whose new version has more parameters and fields, and passes `more`."""
    (header, factory), (decorator, call, _) = MODELS[model], CALLEES[callee]
    lines = f"""\
{header.format("Item")}
    name: str
+     size: int = 1
    count: int = 2
+     tags: list[str] = {factory}
{header.format("Order")}
    first: Item
+     note: str | None = None
    rest: list[Item]
@{decorator}
- async def book(order: Order, rush: bool = False) -> int:
+ async def book(order: Order, currency: str = "EUR", rush: bool = False, *, tip: int = 0) -> int:
    return await world.do("book", has_key={callee != "ask"})
---
- a = await {call}(Order(first=Item(name="tea"), rest=[Item(name="jam", count=3)]))
+ a = await {call}(Order(first=Item(name="tea"), rest=[Item(name="jam", count=3{more})]), tip=0)
b = await ship()""".splitlines()
    return "\n".join(line if line.startswith(("+ ", "- ")) else f"  {line}" for line in lines)


@pytest.mark.soak_except("dataclass-approved step", "attrs-step that waits for approval", "msgspec-finished subtask")
@pytest.mark.parametrize(("model", "callee"), sample(product(MODELS, CALLEES), 7))
@virtual
async def test_parameters_and_fields_may_be_added_with_defaults(shop, model, callee):
    text, approvals = booking(model, callee, ", size=1"), Approvals(shop.store)
    shop.world.seconds["book"] = CALLEES[callee][2]
    shop.start(text)
    await shop.work()
    for asked in approvals.waiting():
        approvals.approve(asked.id, by="ann")
    if callee == "approved step":
        await shop.work()
    shop.edit(text)
    if callee == "step that waits for approval":  # its request has not shown the new values
        with pytest.raises(TaskFailed, match="its values differ from those that were approved"):
            await shop.finish()
        assert shop.world.effects == ""
        return
    await shop.finish()
    assert shop.world.effects == ("book book ship" if callee == "running subtask" else "book ship")
    assert len(shop.world.keys_of("book")) == 1
    assert len(approvals.all()) == ("approv" in callee)


@pytest.mark.parametrize(("model", "callee"), sample(product(MODELS, ["step", "finished subtask", "ask"]), 12))
@virtual
async def test_a_new_field_with_another_value_than_its_default_is_refused(shop, model, callee):
    await deployed(shop, booking(model, callee, ", size=5"))
    assert "calls book with other arguments" in await reason_to_wait(shop)
    assert shop.world.effects == "book ship"


@cases(
    "text",
    {
        "argument": "- await pay(1)\n+ await pay(2)",
        "default": """
            @app.step
          - async def pay(amount: int = 1): await world.do("pay", amount)
          + async def pay(amount: int = 2): await world.do("pay", amount)
            ---
          - await pay(1)
          + await pay()""",
    },
    2,
)
@virtual
async def test_a_changed_value_is_refused(shop, text):
    await deployed(shop, text)
    assert "calls pay with other arguments" in await reason_to_wait(shop)
    assert shop.world.effects == "pay:1"


MONTHS = """
    async def months(name):
        for month in 1, 2, 3:
            await pay(f"{name}{month}")
  +         if changed("fee"):
  +             await mail(f"{name}{month}")
            await sleep(name, 10)
    ---
"""


@pytest.mark.quick
@cases(
    ("body", "effects"),
    {
        "branches": ("await gather(months('a'), months('b'))", "mail:a3 mail:b3"),
        "loop": ("await months('a')", "mail:a3"),
        "a branch that starts later": (
            "await gather(months('a'))\n    await gather(months('b'))",
            "mail:a3 mail:b1 mail:b2 mail:b3",
        ),
    },
    3,
)
@virtual
async def test_changed_is_false_where_old_code_has_passed(shop, body, effects):
    await deployed(shop, f"{MONTHS}    {body}", 15)
    await shop.finish()
    assert sorted(each for each in shop.world.labels if each.startswith("mail")) == effects.split()
    assert len(shop.world.labels) == len({*shop.world.labels})


@virtual
async def test_changed_keeps_its_answers_after_a_second_deploy_and_is_true_in_new_tasks(shop):
    await deployed(shop, f"{MONTHS}    await months('a')", 5)
    await shop.work(10)
    gate = "        if changed('tax'): await pay(f'tax{month}')\n"
    shop.deploy(shop.file.read_text().replace("        await sleep(", f"{gate}        await sleep("))
    await shop.finish()
    assert shop.world.effects == "pay:a1 pay:a2 mail:a2 pay:a3 mail:a3 pay:tax3"
    shop.task_id = shop.module.job.submit().id
    await shop.finish()
    assert shop.world.labels[6:] == [label for n in "123" for label in (f"pay:a{n}", f"mail:a{n}", f"pay:tax{n}")]


@cases(
    ("text", "effects"),
    {
        "alone": ("- a = await pay(10)\n+ a = await pay(12)", "pay:10 pay:12"),
        "in a loop": ("- for each in [1]:\n+ for each in [0, 1]:\n      await pay(each)", "pay:1 pay:0"),
    },
)
@virtual
async def test_a_retry_with_changed_runs_only_the_calls_with_new_arguments(shop, text, effects):
    await deployed(shop, text)
    assert "retry --changed" in await reason_to_wait(shop)
    shop.retry(changed=True)
    await shop.work()
    assert (shop.world.effects, shop.state) == (effects, "completed")


@virtual
async def test_a_call_that_a_retry_has_repeated_may_not_be_replaced_later(shop):
    shop.world.failures["pay"] = 1
    shop.start(CHOICES["if and else"], "retries=1, backoff=0")
    await shop.work()
    shop.world.flag = False
    await shop.fail(ADVICE)
    assert shop.world.effects == "pay pay"


LIMITED = """
    async def late():
        await asyncio.sleep(5)
        await mail()
    async def usual(): await ship()
    async def part(limit, is_first):
        async with limit:
            if is_first: await gather(pay(), late())
            else: await gather(usual())
    ---
    limit = asyncio.Semaphore()
    jobs = [asyncio.create_task(part(limit, each)) for each in (True, False)]
    await asyncio.sleep(1)
    await gather(*jobs)"""


@virtual
async def test_a_retry_goes_on_if_a_branch_had_begun_only_because_the_failure_freed_a_semaphore(shop):
    shop.world.failures["pay"] = 1
    shop.start(LIMITED)
    await shop.fail("pay")
    assert shop.world.effects == "pay ship"
    shop.retry()
    await shop.finish()
    assert shop.world.effects == "pay ship pay mail"


TWO_STEPS_UNDER_A_LOCK = """
    async def first(lock):
        async with lock:
            await pay()
            await mail()
    async def second(lock):
        async with lock:
            await (ship() if world.flag else pay.options(key="other")())
    ---
    lock = asyncio.Lock()
    jobs = [asyncio.create_task(first(lock)), asyncio.create_task(second(lock))]
    await asyncio.sleep(1)
    await gather(*jobs)"""


@virtual
async def test_a_retry_lets_a_branch_finish_its_steps_under_the_lock_that_its_failure_had_freed(shop):
    shop.world.failures["pay"] = 1
    shop.start(TWO_STEPS_UNDER_A_LOCK)
    await shop.fail("pay")
    shop.retry()
    await shop.finish()
    assert shop.world.effects == "pay ship pay mail"


@virtual
async def test_the_branch_that_had_got_the_lock_may_not_make_another_call_in_the_retry(shop):
    shop.world.failures["pay"] = 1
    shop.start(TWO_STEPS_UNDER_A_LOCK)
    await shop.fail("pay")
    shop.world.flag = False
    shop.retry()
    await shop.fail(ADVICE)
    assert shop.world.effects == "pay ship pay mail"
