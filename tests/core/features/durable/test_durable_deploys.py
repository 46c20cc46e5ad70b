"""Replays of a durable task after its code, or a value that it reads outside steps, has changed."""

from itertools import product

import pytest

from converge.coordination.approvals import Approvals
from tests.core.features.durable import durable_programs
from tests.core.features.durable.durable_programs import cases, program, sample, virtual

shop = durable_programs.shop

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
    "gather": "if world.flag: await gather(pay(), sleep('a', 0))\nelse: await gather(ship(), sleep('b', 0))",
    "extra step": "if not world.flag:\n    await ship()\nawait pay()",
}
UNRELATED = {
    "comment": lambda source: f"# a comment\n{source}",
    "comment inside": lambda source: source.replace("= 0):\n", "= 0):\n    # a comment\n"),
    "function": lambda source: source.replace("app = ", "def unrelated():\n    pass\napp = "),
    "file": lambda source: source,
}


async def deployed(shop, text, seconds=1):
    """Run the old version of a program for a while, and deploy the new one."""
    shop.start(text)
    await shop.work(seconds)
    shop.deploy(program(text, is_new=True))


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


@pytest.mark.parametrize(
    ("choice", "edit"),
    sample(product([name for name in CHOICES if name != "extra step"], UNRELATED), 8),
)
@virtual
async def test_the_other_arm_is_still_refused_after_an_unrelated_deploy(shop, choice, edit):
    shop.start(CHOICES[choice])
    await shop.work()
    shop.world.flag = False
    if edit == "file":
        shop.file.with_name("unrelated.py").write_text("LIMIT = 1\n")
    shop.deploy(UNRELATED[edit](shop.file.read_text()))
    await shop.fail(ADVICE)
    assert shop.world.effects == "pay"


@cases("seconds", {"its worker died": 5, "finished": 0}, 2)
@virtual
async def test_a_call_may_be_left_out_with_one_warning(shop, caplog, seconds):
    shop.world.seconds["pay"] = seconds
    shop.start("if not world.labels:\n    await pay()\nawait ship()\nawait sleep('parks', 10)\nawait mail()")
    await shop.crash()
    await shop.finish()
    assert shop.world.effects == "pay ship mail"
    assert caplog.text.count("has left out pay") == 1


@virtual
async def test_an_undo_may_not_be_left_out(shop):
    shop.start("await pay()\nif world.flag:\n    await refund()\nawait receive('go')\nreturn await ship()")
    await shop.work()
    shop.world.flag = False
    await shop.fail(f"leaves out refund, so ship would build on what that has undone. {ADVICE}")
    assert shop.world.effects == "pay refund"


# The program, all effects, and the number of the effect whose result each variable has at the end.
EDITS = {
    "added": ("  a = await pay()\n+ b = await mail()\n  c = await ship()", "pay ship mail", {"a": 1, "b": 3, "c": 2}),
    "added with other arguments": ("+ a = await pay(1)\n  b = await pay(2)", "pay:2 pay:1", {"a": 2, "b": 1}),
    "added through a helper": (
        "  async def bill(n): return await pay(n)\n  ---\n+ a = await bill(1)\n  b = await bill(2)",
        "pay:2 pay:1",
        {"a": 2, "b": 1},
    ),
    "added in a new helper": (
        "+ async def tip(): return await pay(1)\n  ---\n+ a = await tip()\n  b = await pay(2)",
        "pay:2 pay:1",
        {"a": 2, "b": 1},
    ),
    "removed": ("- await pay(1)\n- await mail()\n  b = await pay(2)", "pay:1 mail pay:2", {"b": 3}),
    "reordered": ("- a = await pay(1)\n  b = await pay(2)\n+ a = await pay(1)", "pay:1 pay:2", {"a": 1, "b": 2}),
    "added, removed and reordered": (
        """
        - await mail()
        - await pay("a")
        - await pay("b")
        - await asyncio.sleep(5)
        + a = [await pay.options(key="new")("c"), await pay("b"), await pay("a")]""",
        "mail pay:a pay:b pay:c",
        {"a": [4, 3, 2]},
    ),
    "renamed": ("- a = await mail()\n+ a = await ship()\n  b = await pay()", "mail pay ship", {"a": 3, "b": 2}),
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
    "taken out of gather": (
        "- a, b = await gather(pay(1), pay(2))\n+ b = await pay(2)\n+ a = await pay(1)",
        "pay:1 pay:2",
        {"a": 1, "b": 2},
    ),
    "reformatted": (
        "- a = await pay('x')\n+ a = await pay(\n+     \"x\",  # why\n+ )\n  b = await pay('x')",
        "pay:x pay:x",
        {"a": 1, "b": 2},
    ),
    "variable renamed": ("- a = await pay()\n+ c = await pay()\n  b = await pay()", "pay pay", {"c": 1, "b": 2}),
    "equal call added before": ("+ a = await pay()\n  b = await pay()", "pay pay", {"a": 2, "b": 1}),
    "equal call added after": ("  a = await pay()\n+ b = await pay()", "pay pay", {"a": 1, "b": 2}),
    "first equal call removed": ("- a = await pay()\n  b = await pay()", "pay pay", {"b": 2}),
    "last equal call removed": ("  a = await pay()\n- b = await pay()", "pay pay", {"a": 1}),
    "equal calls swapped": ("- a = await pay()\n  b = await pay()\n+ a = await pay()", "pay pay", {"a": 1, "b": 2}),
    "identical statement added beside it": (
        "  a = []\n+ a += [await pay()]\n  a += [await pay()]\n  await ship()",
        "pay ship pay",
        {"a": [1, 3]},
    ),
    "identical statement added earlier": (
        "  a = []\n+ a += [await pay()]\n  await ship()\n  a += [await pay()]",
        "ship pay pay",
        {"a": [3, 2]},
    ),
    "identical statement added in a loop": (
        "  a = []\n  for each in 1, 2:\n+     a += [await pay()]\n      await ship(each)\n      a += [await pay()]",
        "ship:1 pay ship:2 pay pay pay",
        {"a": [5, 2, 6, 4]},
    ),
    "identical statement removed": (
        "  a = []\n- a += [await pay()]\n  await ship()\n  a += [await pay()]",
        "pay ship pay",
        {"a": [3]},
    ),
    "equal call added in a loop": (
        "  a, b = [], []\n  for _turn in 1, 2:\n+     a += [await pay()]\n      b += [await pay()]",
        "pay pay pay pay",
        {"a": [3, 4], "b": [1, 2]},
    ),
    "equal call removed in a loop": (
        "  a, b = [], []\n  for _turn in 1, 2:\n-     a += [await pay()]\n      b += [await pay()]",
        "pay pay pay pay",
        {"a": [], "b": [2, 4]},
    ),
    "identical statement removed in a loop": (
        "  a = []\n  for each in 1, 2:\n-     a += [await pay()]\n      await ship(each)\n      a += [await pay()]",
        "pay ship:1 pay pay ship:2 pay",
        {"a": [3, 6]},
    ),
}


@cases(("text", "effects", "results"), EDITS, 3)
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
    shop.deploy(program(text, is_new=True))
    await shop.finish()
    assert shop.world.effects == ("book book ship" if callee == "running subtask" else "book ship")
    assert len(shop.world.keys_of("book")) == 1
    assert len(approvals.all()) == ("approv" in callee)


@pytest.mark.parametrize(("model", "callee"), sample(product(MODELS, ["step", "finished subtask", "ask"]), 12))
@virtual
async def test_a_new_field_with_another_value_than_its_default_is_refused(shop, model, callee):
    await deployed(shop, booking(model, callee, ", size=5"))
    await shop.fail("book was called with other arguments")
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
    await shop.fail(f"pay was called with other arguments.*{ADVICE}")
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
        "alone": ("- a = await pay(10)\n+ a = await pay(12)", "pay:10"),
        "in a loop": ("- for each in [1]:\n+ for each in [0, 1]:\n      await pay(each)", "pay:1 pay:0"),
    },
)
@virtual
async def test_a_retry_with_changed_arguments_repeats_no_call(shop, text, effects):
    await deployed(shop, text)
    await shop.fail("other arguments.*retry --changed")
    shop.retry(changed=True)
    await shop.finish()
    assert shop.world.effects == effects


@virtual
async def test_a_call_that_a_retry_has_repeated_may_not_be_replaced_later(shop):
    shop.world.failures["pay"] = 1
    shop.start(CHOICES["if and else"], "retries=1, backoff=0")
    await shop.work()
    shop.world.flag = False
    await shop.fail(ADVICE)
    assert shop.world.effects == "pay pay"


LATER = "\n  await sleep('a', 10)\n  await sleep('b', 10)"


@cases(
    ("text", "effects"),
    {
        "renamed": ("- await pay()\n+ await ship()", "pay ship"),
        "renamed in a loop": (
            "  for n in 1, 2:\n-     await pay(n)\n+     await ship(n)",
            "pay:1 pay:2 ship:1 ship:2",
        ),
        "renamed in a branch": ("- await gather(pay(), mail())\n+ await gather(ship(), mail())", "pay mail ship"),
        "replaced by a subtask that parks it": ("- await pay()\n+ await child.submit()", "pay child"),
        "replaced behind changed": (
            "  for n in 1, 2:\n-     await pay(n)\n+     if changed('x'): await ship(n)\n      await sleep('n', 10)",
            "pay:1 ship:2",
        ),
        "removed": ("- await pay()\n  await ship()", "pay ship"),
        "removed, and added elsewhere": ("- await pay()\n  await mail()\n+ await ship()", "pay mail ship"),
    },
)
@virtual
async def test_a_call_that_a_deploy_has_left_out_gives_one_warning(shop, caplog, text, effects):
    shop.world.seconds["child"] = 20
    await deployed(shop, text + LATER)
    await shop.finish()
    assert shop.world.effects == effects
    assert [message for message in caplog.messages if "left out" in message] == [
        f"task {shop.task_id} has left out pay in a replay; its effect stays, unless a step undoes it. "
        "With @app.workflow, the task would have stopped before any new effect"
    ]


@cases(
    ("text", "effects"),
    {
        "added": ("+ await ship()\n  await pay()", "pay ship"),
        "reordered": ("- await pay()\n  await ship()\n+ await pay()", "pay ship"),
        "kept for old tasks": ("- await pay()\n+ await (ship() if changed('x') else pay())", "pay"),
    },
)
@virtual
async def test_other_edits_give_no_warning(shop, caplog, text, effects):
    await deployed(shop, text + LATER)
    await shop.finish()
    assert shop.world.effects == effects
    assert "left out" not in caplog.text


LIMITED = """
    async def late():
        await asyncio.sleep(5)
        await mail()
    async def usual(): await ship()
    async def other(): await alert()
    async def part(limit, is_first):
        async with limit:
            if is_first: await gather(pay(), late())
            else: await gather(usual() if world.flag else other())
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


@virtual
async def test_a_branch_that_had_begun_after_a_failure_takes_no_other_path_in_the_retry(shop):
    shop.world.failures["pay"] = 1
    shop.start(LIMITED.replace("Semaphore()", "Semaphore(2)").replace("else: ", "else: await asyncio.sleep(0.5); "))
    await shop.fail("pay")
    shop.world.flag = False
    shop.retry()
    await shop.fail("calls alert where the task had called ship")


@virtual
async def test_the_log_line_for_a_changed_argument_has_all_the_advice(shop, caplog):
    await deployed(shop, "- await pay(1)\n+ await pay(2)")
    error = await shop.fail("If a deploy has changed them, use `converge retry --changed`")
    assert any(error.reason in each for each in caplog.messages)


INDIRECT = """\
  @contextlib.asynccontextmanager
  async def paid(what=''):
      await pay(what)
      yield
  async def payments():
      yield await pay()
  class Order:
      @property
      def handle(self): return child.submit()
  ---
  manager, stream, handles, order = paid(), payments(), (child.submit() for _ in [1]), Order()
"""
FIRST_IN_BLOCK = "  {}\n+     await mail()\n      await ship()"
AHEAD = "  {}\n+ await mail()\n  await ship()"
NO_CALL_IN_SIGHT = {
    "an item before": ("- async with paid(): await ship()\n+ async with asyncio.Lock(), paid(): await ship()", "pay"),
    "an item after": ("- async with paid(): await ship()\n+ async with paid(), asyncio.Lock(): await ship()", "pay"),
    "an item less": ("- async with asyncio.Lock(), paid(): await ship()\n+ async with paid(): await ship()", "pay"),
    "swapped items": (
        "- async with paid(1), paid(2): await ship()\n+ async with paid(2), paid(1): await ship()",
        "pay:1 pay:2",
    ),
    "split items": (
        "- async with paid(1), paid(2):\n+ async with paid(1):\n+   async with paid(2):\n      await ship()",
        "pay:1 pay:2",
    ),
    "async with": (FIRST_IN_BLOCK.format("async with manager:"), "pay"),
    "async for": (FIRST_IN_BLOCK.format("async for _ in stream:"), "pay"),
    "for": (FIRST_IN_BLOCK.format("for handle in handles:"), "child"),
    "a comprehension": (AHEAD.format("found = [each async for each in stream]"), "pay"),
    "unpacking": (AHEAD.format("[handle] = handles"), "child"),
    "a property": (AHEAD.format("handle = order.handle"), "child"),
}


@cases(("text", "effects"), NO_CALL_IN_SIGHT)
@virtual
async def test_a_call_that_its_statement_makes_implicitly_survives_an_edit_beside_it(shop, text, effects):
    await deployed(shop, INDIRECT + text)
    await shop.finish()
    assert sorted(shop.world.labels) == sorted([*effects.split(), "ship", *["mail"] * ("mail" in text)])
