"""Each stored value reaches a workflow as it was sent, and the same in each replay. Or else the workflow waits."""

import asyncio

import pytest

from converge.app import check_workflows
from converge.coordination.task_io import send_event
from converge.inspection import TaskSubmitter
from tests.core.app.workflows import workflow_shop
from tests.core.app.workflows.durable_programs import cases, program, virtual

shop = workflow_shop.shop

PAYOUT = """\
  import typing, uuid
  class Payout(pydantic.BaseModel):
      amount: {amount}
+     {added}
  @app.step
  async def look() -> Payout: return Payout(amount=25)
  @app.task
  async def fetch() -> Payout: return Payout(amount=25)
  @app.agent
  async def advise() -> Payout: return Payout(amount=25)
  @app.workflow
  async def other() -> None:
      await set_state(Payout(amount=25))
      def price() -> Payout: return Payout(amount=25)
      await answer("price", price)
  ---
"""
IN_CENTS = "typing.Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]"
WAYS = {
    "a step": "p = await look()",
    "a subtask": "p = await fetch.submit()",
    "an agent": "p = await advise.ask()",
    "an event": "p = await receive('payout', Payout)",
    "a question": "got = []\ndef take(payout: Payout): got.append(payout)\nawait answer('take', take)\n[p] = got",
    "a reply": "p = await other.submit().ask('price', returning=Payout)",
    "a state": "h = other.submit()\nawait h.ask('price')\np = h.state(Payout)",
}


def payout_program(way, added, amount=IN_CENTS, then="await receive('go')\nreturn p.model_dump()"):
    body = f"try:\n    {way.replace(chr(10), chr(10) + '    ')}\nexcept Exception:\n    return 'caught'\n{then}"
    return PAYOUT.format(amount=amount, added=added) + "".join(f"  {line}\n" for line in body.splitlines())


async def begin(shop, text):
    """Run the old program until it has its payout."""
    shop.start(text)
    async with shop.module.app.workers():
        if "receive('payout'" in text:
            await shop.handle.send("payout", shop.module.Payout(amount=25))
        if "answer('take'" in text:
            await shop.handle.ask("take", shop.module.Payout(amount=25))
        await asyncio.sleep(10)


async def misfits(shop):
    shop.store.shared = True
    return [verdict["misfit"] async for verdict in check_workflows(str(shop.file)) if verdict["misfit"]]


@pytest.fixture(autouse=True)
def _importable(shop, monkeypatch):
    monkeypatch.syspath_prepend(shop.file.parent)


@pytest.mark.quick
@cases("way", WAYS)
@virtual
async def test_a_value_is_not_validated_again_after_a_deploy(shop, way):
    text = payout_program(way, "note: str = ''")
    await begin(shop, text)
    shop.edit(text)
    assert await shop.finish() == {"amount": 2500, "note": ""}


UNFIT = {name: (way, IN_CENTS) for name, way in WAYS.items()} | {
    f"{name} without an exact form": (WAYS[name], "int") for name in ("a step", "a subtask", "an agent")
}


@pytest.mark.guarantee("If you change a class")
@cases(("way", "amount"), UNFIT)
@virtual
async def test_a_workflow_waits_for_a_class_that_fits_and_catches_nothing(shop, way, amount):
    text = payout_program(way, "currency: str", amount)
    await begin(shop, text)
    old = shop.file.read_text()
    shop.edit(text)
    [misfit] = await misfits(shop)
    await shop.handle.send("go")
    await shop.work(100)
    assert ("Payout.currency" in misfit, "Payout.currency" in shop.why(), shop.state) == (True, True, "pending")
    shop.deploy(old)
    async with shop.module.app.workers():
        assert (await asyncio.wait_for(shop.handle, 1_000)).keys() == {"amount"}


@virtual
async def test_check_sees_a_value_that_is_the_last_fact(shop):
    text = payout_program(WAYS["a step"], "currency: str", then="await asyncio.Event().wait()")
    await begin(shop, text)
    shop.edit(text)
    [misfit] = await misfits(shop)
    assert "Payout.currency" in misfit


@cases(("way", "amount"), UNFIT)
@virtual
async def test_a_new_default_factory_gives_one_value_in_all_replays(shop, way, amount):
    then = "await receive('go')\nawait pay(p.id)\nawait receive('go')\nawait ship(p.id)\nreturn 1"
    text = payout_program(way, "id: str = pydantic.Field(default_factory=lambda: uuid.uuid4().hex)", amount, then)
    await begin(shop, text)
    shop.edit(text)
    await shop.handle.send("go")
    await shop.work(10)
    shop.deploy(shop.file.read_text() + "\n# another version")
    assert (await misfits(shop), await shop.finish()) == ([], 1)
    paid, shipped = (label.partition(":")[2] for label in shop.world.labels)
    assert (paid, len(paid)) == (shipped, 32)


ITEMS = """\
  import uuid
  @dataclasses.dataclass(frozen=True)
  class Item:
      count: int
+     id: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)
      {code}
  @app.step
  async def look() -> tuple[list[Item], frozenset[Item]]: return [Item(1), Item(1)], frozenset([Item(1), Item(2)])
  ---
  listed, members = await look()
  await receive('go')
+ assert all(member in members for member in [*members])
+ ids = [item.id for item in [*listed, *sorted(members, key=lambda item: item.count)]]
+ await pay(' '.join(ids))
+ await receive('go')
  return 1
"""


@pytest.mark.parametrize("code", ["", "def __post_init__(self): pass"])
@virtual
async def test_equal_objects_and_those_in_a_set_each_keep_their_own_default(shop, code):
    text = ITEMS.format(code=code)
    await begin(shop, text)
    shop.edit(text)
    await shop.handle.send("go")
    await shop.work(10)
    assert await shop.finish() == 1
    [label] = shop.world.labels
    assert len({*label.removeprefix("pay:").split()}) == 4


UPLOAD = """\
  import uuid
  class Upload(pydantic.BaseModel):
      euros: int
      id: str = pydantic.Field(default_factory=lambda: uuid.uuid4().hex)
      @pydantic.field_validator("euros")
      @classmethod
      def check(cls, euros):
          if not world.flag:
              raise ValueError("the file is gone")
          return euros * 100
  ---
  second = await receive('upload', Upload)
  await pay(turn.id + second.id)
  await receive('go')
  return [turn.euros, second.euros]
"""


@virtual
async def test_json_is_validated_once_and_not_in_each_replay(shop):
    shop.deploy(program(UPLOAD).replace("turn: int = 0", "turn: Upload"))
    shop.task_id = TaskSubmitter(shop.tasks).submit("job", {"turn": {"euros": 1}})
    send_event(shop.tasks, shop.task_id, "upload", {"euros": 2})
    await shop.work(10)
    shop.world.flag = False
    assert (await shop.finish(), len(shop.world.labels)) == ([100, 200], 1)


@virtual
async def test_equal_events_in_json_get_defaults_of_their_own(shop):
    shop.start(UPLOAD.partition("  ---")[0] + "  ---\n  return [(await receive('upload', Upload)).id for _ in 'ab']")
    for _ in range(2):
        send_event(shop.tasks, shop.task_id, "upload", {"euros": 2})
        await shop.work(10)
    first, second = await shop.handle
    assert first != second


@virtual
async def test_an_event_gets_the_new_type_of_a_field_and_its_key_still_holds(shop):
    text = """\
  import datetime
  @dataclasses.dataclass
  class Delivery:
-     day: str
+     day: datetime.date
  ---
  return repr((await receive('delivery', Delivery)).day)
"""
    shop.start(text)
    for _ in range(2):
        await shop.handle.send("delivery", shop.module.Delivery("2030-01-01"), key="k")
    shop.edit(text)
    assert await shop.finish() == "datetime.date(2030, 1, 1)"


BOOKING = f"""\
  import typing
  class Room(pydantic.BaseModel):
      price: {IN_CENTS}
+     {{added}}
  @app.step
  async def back(result: Room | None): await world.do("back", result.price)
  @app.step(compensate=back)
  async def book() -> Room: return Room(price=25)
  ---
  await book()
"""


@virtual
async def test_a_compensation_waits_for_a_class_that_fits_and_gets_what_was_sent(shop):
    await begin(shop, BOOKING.format(added=""))
    shop.edit(BOOKING.format(added="floor: int"))
    shop.cancel()
    await shop.work(100)
    assert ("Room.floor" in shop.why("~cleanup"), shop.world.effects) == (True, "")
    shop.edit(BOOKING.format(added="floor: int = 0"))
    await shop.work(100)
    assert shop.world.effects == "back:2500"


@virtual
async def test_a_subscriber_gets_an_event_from_before_the_deploy_as_it_was_published(shop):
    text = f"""\
  import typing
  class Payout(pydantic.BaseModel):
      amount: {IN_CENTS}
+     note: str = ""
  paid = app.topic("paid", Payout)
  @paid.subscribe(each="deployment")
  async def note(payout: Payout) -> None:
-     raise Retry(after=50)
+     await world.do("noted", payout.amount)
  ---
  await paid.publish(Payout(amount=25))
"""
    await begin(shop, text)
    shop.edit(text)
    assert await misfits(shop) == []
    shop.edit(text.replace('note: str = ""', "note: str"))
    assert any("the argument 'event' does not fit: Payout.note" in misfit for misfit in await misfits(shop))
    shop.edit(text)
    await shop.work(100)
    assert shop.world.effects == "noted:2500"
