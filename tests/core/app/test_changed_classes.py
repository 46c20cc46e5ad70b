"""A waiting value arrives as it was sent after a deploy. Its class supplies only what is new, retyped or migrated."""

import asyncio
import re
import sys
from decimal import Decimal
from textwrap import dedent
from types import ModuleType

import pytest

from converge.app import TaskFailed
from converge.core._values import notices
from converge.core.plain import pack
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import TaskSubmitter
from converge.testing.simulation import run_in_virtual_time
from tests.core.app.workflows.durable_programs import cases

HEAD = """\
import enum, threading, uuid
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
import attrs, msgspec, pydantic
from pydantic import AfterValidator, AliasChoices, BaseModel, Field, PrivateAttr, field_validator, model_validator
from converge.app import App

app = App(store)
Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]
"""
TASK = """
@app.task
async def job(value: Hint) -> None:
    arrived.append(value)
"""


class Deploys:
    """Lines with "-" are only in the old program, and those with "+" in the new one. Its task takes a `Hint`."""

    def __init__(self, caplog):
        self.store, self.arrived, self._caplog = MemoryStore(), [], caplog
        self.module = None

    def load(self, text, *, is_new):
        kept, dropped = "+-" if is_new else "-+"
        lines = [line for line in dedent(text).splitlines() if not line.startswith(dropped)]
        source = "\n".join(re.sub(rf"^[{kept} ] ", "", line) for line in lines)
        if self.module is not None:  # a new process has none of the old classes
            for kind in vars(self.module).values():
                if isinstance(kind, type) and kind.__module__ == "changing":
                    kind.__qualname__ = "gone"
        self.module = sys.modules["changing"] = ModuleType("changing")
        vars(self.module).update(store=self.store, arrived=self.arrived, is_new=is_new)
        exec(HEAD + source + TASK, vars(self.module))
        return self.module

    def submit(self, text, sent):
        old = self.load(text, is_new=False)
        return old.job.submit(eval(sent, vars(old))).id

    def outcome(self, task_id):
        """Return the value that arrives, or why the task fails."""

        async def work():
            async with self.module.app.workers():
                await asyncio.wait_for(self.module.job.handle(task_id), 1_000)

        try:
            run_in_virtual_time(work())
        except TaskFailed as failed:
            return failed.reason
        return self.arrived.pop()

    def across(self, text, sent):
        task_id = self.submit(text, sent)
        self.load(text, is_new=True)
        return self.outcome(task_id)

    @property
    def warnings(self):
        return " | ".join(record.getMessage() for record in self._caplog.records if record.name == "converge.values")


@pytest.fixture
def deploys(caplog):
    notices._warn_once.cache_clear()
    yield Deploys(caplog)
    sys.modules.pop("changing", None)


PAYMENTS = """\
  class Charge(BaseModel):
      euros: int
  class Refund(BaseModel):
      euros: int
  class Voucher(BaseModel):
      code: str
"""
BATCH = "[Charge(euros=5)] * 500"  # too large for a spare exact form
BOX = """\
  import typing
  T = typing.TypeVar("T")
  @dataclass
  class Box(typing.Generic[T]):
      items: list[T]
      def __post_init__(self):
          assert self.items
"""
LEVELS = "- Level = enum.Enum('Level', 'LOW HIGH')\n+ Level = enum.Enum('Level', 'LOW MEDIUM HIGH')\n"

ARRIVALS = {
    "an unset field stays unset under its new name": (
        """
          class Hint(BaseModel):
              name: str | None = None
        -     mail: str | None = None
        +     email: str | None = Field(None, validation_alias=AliasChoices("email", "mail"))
        """,
        "Hint(name='Ann')",
        "value.model_dump(exclude_unset=True) == {'name': 'Ann'}",
    ),
    "a renamed field is not multiplied again": (
        """
          class Hint(BaseModel):
        -     amount: Cents
        +     cents: Cents = Field(validation_alias=AliasChoices("cents", "amount"))
        """,
        "Hint(amount=25)",
        "value.cents == 2500",
    ),
    "a validator fills a new field beside one that repeats": (
        """
          class Hint(BaseModel):
              amount: Cents
              to: str
        +     slug: str = ""
        +     @model_validator(mode="after")
        +     def fill(self):
        +         self.slug = self.slug or self.to.lower()
        +         return self
        """,
        "Hint(amount=25, to='Ann')",
        "(value.amount, value.slug) == (2500, 'ann')",
    ),
    "a validator of the outer class repeats on an inner one": (
        """
          class Line(BaseModel):
              count: int
        +     note: str = ""
          class Hint(BaseModel):
              lines: list[Line]
              @model_validator(mode="after")
              def double(self):
                  self.lines = [Line(count=2 * line.count) for line in self.lines]
                  return self
        """,
        "Hint(lines=[Line(count=1)])",
        "value.lines[0].count == 2",
    ),
    "a subclass in a field": (
        """
          class Payment(BaseModel):
              amount: Cents
          class Refund(Payment):
              reason: str
        +     by: str = "staff"
          class Hint(BaseModel):
              entry: Payment
        """,
        "Hint(entry=Refund(amount=2, reason='late'))",
        "repr(value.entry) == \"Refund(amount=200, reason='late', by='staff')\"",
    ),
    "what the plain form lacks": (
        """
          class Hint(BaseModel, extra="allow"):
              token: str = Field("", exclude=True)
              price: float = 1.25
              loose: Any = None
              _seen: list = PrivateAttr(default_factory=list)
              _lock: Any = PrivateAttr(default_factory=threading.Lock)
        +     note: str = ""
              @pydantic.field_serializer("price")
              def rounded(self, price):
                  return round(price)
          def made():
              value = Hint(token="t", loose=(date(2030, 1, 1),), more={1})
              value._seen.append(1)
              return value
        """,
        "made()",
        "(value.token, value.price, value.loose, value.more, value._seen, value._lock.locked())"
        " == ('t', 1.25, (date(2030, 1, 1),), {1}, [1], False)",
    ),
    "a bound that the value has never kept": (
        """
          class Hint(BaseModel):
              amount: Annotated[int, Field(le=1000), AfterValidator(lambda euros: euros * 100)]
        """,
        "Hint(amount=25)",
        "value.amount == 2500",
    ),
    "a validator whose text looks like that of a bound": (
        """
          class Hint(BaseModel):
              amount: int
              @field_validator("amount")
              @classmethod
              def is_covered(cls, amount):
                  return pydantic.TypeAdapter(Annotated[int, Field(le=0 if is_new else 99)]).validate_python(amount)
        """,
        "Hint(amount=25)",
        "value.amount == 25",
    ),
    "a validator of attrs that refuses today": (
        """
          @attrs.define
          class Hint:
              path: str = attrs.field()
              @path.validator
              def exists(self, attribute, path):
                  if is_new:
                      raise FileNotFoundError(path)
        """,
        "Hint('a')",
        "value.path == 'a'",
    ),
    "a computed field of an inner class": (
        """
          @dataclass
          class Log:
              size: int = field(init=False, default=0)
              def __post_init__(self):
                  self.size = 9 if is_new else 4
          @dataclass
          class Hint:
              logs: list[Log]
        """,
        "Hint([Log()])",
        "value.logs[0].size == 4",
    ),
    "an int for a float does not hide a new type": (
        """
          class Plan(enum.Enum):
              FREE = "free"
          @dataclass
          class Hint:
              price: float
              loose: Any
        -     plan: str
        +     plan: Plan
        """,
        "Hint(3, (1,), 'free')",
        "repr((value.price, value.plan.name)) == \"(3, 'FREE')\"",
    ),
    "an int for a float arrives as a float, also once its file is gone": (
        """
          @dataclass
          class Hint:
              price: float
              def __post_init__(self):
                  assert not is_new
        """,
        "Hint(3)",
        "repr(value.price) == '3.0'",
    ),
    "a default of another type does not hide a new type": (
        """
          class Hint(BaseModel):
              seats: int = None
        -     day: str
        +     day: date
        """,
        "Hint(day='2030-01-01')",
        "(value.seats, value.day) == (None, date(2030, 1, 1))",
    ),
    "a loosely typed field beside a new one": (
        """
          class Hint(BaseModel):
              tags: Annotated[str, AfterValidator(lambda tags: tags.split(","))]
        +     note: str = ""
        """,
        "Hint(tags='a,b')",
        "value.tags == ['a', 'b']",
    ),
    "an unset field whose old default no longer fits": (
        """
          class Hint(BaseModel):
        -     note: str | None = None
        +     note: str = ""
        """,
        "Hint()",
        "(value.note, value.model_fields_set) == ('', set())",
    ),
    "a list becomes a tuple": (
        """
          class Line(BaseModel):
              amount: Cents
          class Hint(BaseModel):
        -     lines: list[Line]
        +     lines: tuple[Line, ...]
        """,
        "Hint(lines=[Line(amount=1)])",
        "(type(value.lines), value.lines[0].amount) == (tuple, 100)",
    ),
    "the members of a union change places": (
        """
          @dataclass
          class Approved:
              by: str
          @dataclass
          class Rejected:
              by: str
        - Hint = Approved | Rejected
        + Hint = Rejected | Approved
        """,
        "Approved('ann')",
        "type(value) is Approved",
    ),
    "a Struct that omits its defaults gets another default": (
        """
          class Hint(msgspec.Struct, omit_defaults=True):
        -     retries: int = 1
        +     retries: int = 5
        """,
        "Hint()",
        "value.retries == 1",
    ),
    "a named tuple with an exact form gets another order": (
        """
          class Line(BaseModel):
              amount: Cents
          class Hint(NamedTuple):
              line: Line
        -     first: int
              second: int
        +     first: int
        """,
        "Hint(Line(amount=1), first=1, second=2)",
        "(value.line.amount, value.first, value.second) == (100, 1, 2)",
    ),
    "an enum moves": (
        """
          class Plan(enum.Enum):
              FREE = "free"
          Plan.__module__ = "plans" if is_new else "changing_plans"
          class Line(BaseModel):
              amount: Cents
          Hint = tuple[Plan, Line]
        """,
        "(Plan.FREE, Line(amount=1))",
        "(value[0], value[1].amount) == (Plan.FREE, 100)",
    ),
    "defaults of other types than their hints": (
        """
          class Hint(BaseModel):
              timeout: float = 300
              day: date = "2030-01-01"
              code: str = Field("na", min_length=3)
        """,
        "Hint()",
        "repr(value) == \"Hint(timeout=300, day='2030-01-01', code='na')\"",
    ),
    "a field that its class fills, and that the sender has changed since": (
        """
          @dataclass
          class Hint:
              status: str = ""
        +     note: str = ""
              def __post_init__(self):
                  self.status = "new"
          def paid():
              value = Hint()
              value.status = "paid"
              return value
        """,
        "paid()",
        "value.status == 'paid'",
    ),
    "a default that its validator has never seen": (
        """
          class Hint(BaseModel):
              name: Annotated[str, AfterValidator(str.lower)] = "Unknown"
        +     note: str = ""
        """,
        "Hint()",
        "(value.name, value.model_fields_set) == ('Unknown', set())",
    ),
    "the value of an enum does not hide a new type": (
        """
          class Plan(enum.Enum):
              FREE = "free"
          class Hint(BaseModel, use_enum_values=True):
              plan: Plan
              note: str = ""
        -     seats: str
        +     seats: int
        """,
        "Hint(plan='free', seats='12')",
        "(value.plan, value.seats) == ('free', 12)",
    ),
    "a validator of attrs that needs its instance": (
        """
          def is_later(instance, attribute, end):
              assert end > instance.start and not is_new
          @attrs.define
          class Hint:
              start: int
              end: int | None = attrs.field(validator=attrs.validators.optional(is_later))
        """,
        "Hint(1, 2)",
        "value.end == 2",
    ),
    "a float for an int, once the file is gone": (
        """
          def exists(path):
              assert not is_new
              return path
          class Hint(BaseModel):
              path: Annotated[str, AfterValidator(exists)]
        -     euros: int
        +     euros: float
        """,
        "Hint(path='a', euros=3)",
        "value.euros == 3",
    ),
    "a renamed member of a union": (
        """
        - class Cat(BaseModel):
        + class Kitten(BaseModel):
              kind: Literal["cat"] = "cat"
          class Dog(BaseModel):
              kind: Literal["dog"] = "dog"
        - Hint = Dog | Cat
        + Hint = Dog | Kitten
        """,
        "Cat()",
        "type(value) is Kitten",
    ),
    "a large batch whose union grows at its end": (
        f"{PAYMENTS}- Hint = list[Charge | Voucher]\n+ Hint = list[Charge | Voucher | Refund]",
        BATCH,
        "{*map(type, value)} == {Charge}",
    ),
    "a large batch whose class has its old name too": (
        f"{PAYMENTS}- Hint = list[Charge | Voucher]\n+ Charge = Refund\n+ Hint = list[Refund | Voucher]",
        BATCH,
        "{*map(type, value)} == {Refund}",
    ),
    "a text whose type now allows a path": (
        "  from pathlib import Path\n  class Hint(BaseModel):\n-     to: str\n+     to: str | Path",
        "Hint(to='ann')",
        "value.to == 'ann'",
    ),
    "a named tuple grows at its end": (
        "  class Hint(NamedTuple):\n      payer: str\n+     note: str = ''",
        "Hint('ann')",
        "value == ('ann', '')",
    ),
    "a numbered enum grows at its end": (
        "- Hint = enum.Enum('Hint', 'LOW HIGH')\n+ Hint = enum.Enum('Hint', 'LOW HIGH URGENT')",
        "Hint.HIGH",
        "value is Hint.HIGH",
    ),
    "a loose field stays as it was sent beside a new one": (
        "  @dataclass\n  class Hint:\n      day: date\n+     note: str = ''",
        "Hint('2030-01-01')",
        "value.day == '2030-01-01'",
    ),
    "a new field whose default does not fit its own type, beside a validator": (
        """
          class Line(BaseModel):
              to: Annotated[str, AfterValidator(str.lower)]
        +     seats: int = None
          Hint = list[Line]
        """,
        "[Line(to='ann')] * 500",
        "(value[0].to, value[0].seats) == ('ann', None)",
    ),
    "a root model": (
        """
          class Line(BaseModel):
              amount: Cents
        +     note: str = ""
          Hint = pydantic.RootModel[list[Line]]
        """,
        "Hint([Line(amount=1)])",
        "(value.root[0].amount, value.root[0].note) == (100, '')",
    ),
}


@cases(("text", "sent", "check"), ARRIVALS)
def test_a_value_arrives_without_a_warning(deploys, text, sent, check):
    value = deploys.across(text, sent)
    assert not isinstance(value, str), value
    assert eval(check, vars(deploys.module) | {"value": value}), value
    assert not deploys.warnings


WARNINGS = {
    "a dropped field, without an exact form": (
        """
          class Line(BaseModel):
              count: int
        -     colour: str
          class Hint(BaseModel):
              lines: list[Line]
        """,
        "Hint(lines=[Line(count=1, colour='red')])",
        "Line has no field 'colour'",
    ),
    "a dropped key of a TypedDict": (
        "  class Hint(TypedDict):\n      count: int\n-     colour: str",
        "Hint(count=1, colour='red')",
        "Hint has no field 'colour'",
    ),
    "a migration": (
        """
          class Hint(BaseModel):
              note: str = ""
        -     to: str
        +     to: Annotated[str, AfterValidator(str.lower)]
        +     by: str = ""
        """,
        "Hint(to='Ann')",
        "a validator has migrated the stored value of Hint.to",
    ),
}


@cases(("text", "sent", "warning"), WARNINGS)
def test_a_value_that_changes_arrives_with_a_warning(deploys, text, sent, warning):
    assert not isinstance(deploys.across(text, sent), str)
    assert warning in deploys.warnings


REFUSALS = {
    "a new validator that repeats": (
        "  class Hint(BaseModel):\n-     amount: int\n+     amount: Cents",
        "Hint(amount=2500)",
        "Hint.amount: a validator would alter its stored value in each validation",
    ),
    "a new validator that repeats, beside an old one": (
        """
          class Hint(BaseModel):
              to: Annotated[str, AfterValidator(str.lower)]
        -     amount: int
        +     amount: Cents
        """,
        "Hint(to='a', amount=25)",
        "Hint.amount: a validator would alter",
    ),
    "a new validator that repeats on the items of a field": (
        "  class Hint(BaseModel):\n-     amounts: dict[str, int]\n+     amounts: dict[str, Cents]",
        "Hint(amounts={'ann': 25})",
        "Hint.amounts: a validator would alter",
    ),
    "a renamed class with a new validator that repeats": (
        """
        - class Order(BaseModel):
        -     euros: Annotated[int, AfterValidator(abs)]
        - Hint = Order
        + class Hint(BaseModel):
        +     euros: Cents
        """,
        "Order(euros=2)",
        "Hint.euros: a validator would change it",
    ),
    "a new alias": (
        "  class Hint(BaseModel):\n-     page_size: int = 10\n+     page_size: int = Field(10, alias='pageSize')",
        "Hint(page_size=50)",
        "Hint.page_size is stored under a key that its alias lacks",
    ),
    "a renamed field": (
        "  @dataclass\n  class Hint:\n-     discount: int = 0\n+     rebate: int = 0",
        "Hint(30)",
        "Hint.discount is gone and rebate is new",
    ),
    "a renamed field with another default, beside an unset one": (
        "  class Hint(BaseModel):\n      note: str = ''\n-     timeout: int = 30\n+     timeout_sec: int = 60",
        "Hint(timeout=5)",
        "Hint.timeout is gone and timeout_sec is new",
    ),
    "a renamed field with a factory": (
        "  @dataclass\n  class Hint:\n-     cc: list[str]\n+     copies: list[str] = field(default_factory=list)",
        "Hint(['ann'])",
        "Hint.cc is gone and copies is new",
    ),
    "a renamed key of a TypedDict": (
        "  class Hint(TypedDict, total=False):\n-     discount: int\n+     rebate: int",
        "Hint(discount=30)",
        "Hint.discount is gone and rebate is new",
    ),
    "the fields of a named tuple change places": (
        "  class Hint(NamedTuple):\n-     payer: str\n      payee: str\n+     payer: str",
        "Hint(payer='ann', payee='bob')",
        "Hint.payee: the fields were stored in the order payer, payee",
    ),
    "the fields of a renamed Struct that is stored as a list change places": (
        """
        - class Move(msgspec.Struct, array_like=True):
        + class Transfer(msgspec.Struct, array_like=True):
        -     payer: str
              payee: str
        +     payer: str
        - Hint = Move
        + Hint = Transfer
        """,
        "Move(payer='ann', payee='bob')",
        "Transfer.payee: the fields were stored in the order payer, payee",
    ),
    "another class, while its own exists": (
        f"{PAYMENTS}- Hint = Charge\n+ Hint = Refund",
        "Charge(euros=5)",
        "a stored Charge is no Refund",
    ),
    "another class for a value with an exact form": (
        f"{PAYMENTS}  class Late(Charge): ...\n- Hint = Charge\n+ Hint = Refund",
        "Late(euros=5)",
        "a stored Late is no Refund",
    ),
    "a union begins with a new class": (
        f"{PAYMENTS}- Hint = Charge\n+ Hint = Refund | Charge",
        "Charge(euros=5)",
        "a stored Charge would arrive as Refund",
    ),
    "a large batch whose union has another order": (
        f"{PAYMENTS}- Hint = list[Charge | Refund]\n+ Hint = list[Refund | Charge]",
        BATCH,
        "a stored Charge would arrive as another class",
    ),
    "a large batch whose class leaves its union": (
        f"{PAYMENTS}- Hint = list[Charge | Refund]\n+ Hint = list[Refund]",
        BATCH,
        "a stored Charge would arrive as another class",
    ),
    "a date whose type now allows a text": (
        "  class Hint(BaseModel):\n-     day: date\n+     day: date | str",
        "Hint(day=date(2030, 1, 1))",
        "Hint.day: a stored date would arrive as str",
    ),
    "a numbered enum gains a member in its middle": (
        f"{LEVELS}  Hint = Level",
        "Level.HIGH",
        "a stored Level.HIGH would arrive as MEDIUM",
    ),
    "a numbered enum gains a member in its middle, beside an unset field": (
        f"{LEVELS}  class Hint(BaseModel):\n      level: Level\n      note: str = ''",
        "Hint(level=Level.HIGH)",
        "a stored Level.HIGH would arrive as MEDIUM",
    ),
    "a retyped field beside a loose one": (
        "  @dataclass\n  class Hint:\n      day: date\n-     count: str\n+     count: int",
        "Hint('2030-01-01', '25')",
        "Hint.count: ",
    ),
    "another type argument": (f"{BOX}- Hint = Box[str]\n+ Hint = Box[int]", "Box(['25'])", "Box.items: "),
    "another type argument in a field": (
        f"{BOX}  @dataclass\n  class Hint:\n-     box: Box[str]\n+     box: Box[int]\n      loose: Any = (1,)",
        "Hint(Box(['25']))",
        "Box.items: ",
    ),
    "a new field that follows from one that repeats": (
        """
          class Hint(BaseModel):
              amount: Cents
        +     fee: int = 0
        +     @model_validator(mode="after")
        +     def fill(self):
        +         self.fee = self.fee or self.amount // 100
        +         return self
        """,
        "Hint(amount=25)",
        "Hint.fee: it may follow from amount",
    ),
    "a new order of items that a validator multiplies": (
        """
          class Line(BaseModel):
              sku: str
              amount: Cents
          class Hint(BaseModel):
        -     lines: list[Line]
        +     lines: Annotated[list[Line], AfterValidator(lambda lines: sorted(lines, key=lambda line: line.sku))]
        +     note: str = ""
        """,
        "Hint(lines=[Line(sku='b', amount=1), Line(sku='a', amount=2)])",
        "Line.sku",
    ),
    "a new bound beside an unset field": (
        "  class Hint(BaseModel):\n      note: str = ''\n-     to: str\n+     to: str = Field(pattern='@')",
        "Hint(to='ann')",
        "Hint.to: its stored str does not fit",
    ),
    "a new bound of attrs": (
        """
          @attrs.define
          class Hint:
        -     count: int
        +     count: int = attrs.field(validator=attrs.validators.le(1))
              def __attrs_post_init__(self):
                  pass
        """,
        "Hint(2)",
        "Hint.count",
    ),
    "a member leaves its union": (
        """
          @dataclass
          class Charge:
              euros: int
          @dataclass
          class Refund:
              euros: int
        - Hint = Charge | Refund
        + Hint = Refund
        """,
        "Charge(80)",
        "it was stored as Charge, which its union no longer has",
    ),
    "a renamed member gains a field": (
        """
          @dataclass
          class Charge:
              euros: int
          @dataclass
        - class Refund:
        + class Repayment:
              euros: int
        +     note: str = ""
        - Hint = Charge | Refund
        + Hint = Charge | Repayment
        """,
        "Refund(80)",
        "a stored Refund could be Charge or Repayment",
    ),
    "a renamed subclass without fields of its own": (
        """
          @dataclass
          class Hint:
              by: str
        - class Rejected(Hint): ...
        + class Denied(Hint): ...
        """,
        "Rejected('ann')",
        "a stored Rejected could be Hint or Denied",
    ),
    "each field that is missing": (
        "  @dataclass\n  class Hint:\n      count: int\n+     sku: str\n+     unit: str",
        "Hint(1)",
        "Hint.sku, Hint.unit: Object missing required field",
    ),
    "an extra field whose class is gone": (
        """
        - class Tag(BaseModel):
        -     name: str
          class Hint(BaseModel, extra="allow"):
              count: int = 1
        """,
        "Hint(tag=Tag(name='a'))",
        "Hint.tag: ",
    ),
    "a member of an enum is gone": (
        """
          class Plan(enum.Enum):
              PRO = "pro"
        -     FREE = "free"
          class Hint(BaseModel):
              plan: Plan = Plan.PRO
              note: str = ""
        """,
        "Hint(plan='free')",
        "Hint.plan: ",
    ),
}


@pytest.mark.quick
@cases(("text", "sent", "reason"), REFUSALS)
def test_a_value_that_does_not_fit_is_refused_by_name(deploys, text, sent, reason):
    assert reason in deploys.across(text, sent)


def test_a_reader_with_a_class_of_its_own_converts_a_value_that_has_a_spare(deploys):
    text = """
        - class Order(BaseModel):
        -     euros: Annotated[int, AfterValidator(abs)]
        -     day: date
        - Hint = Order
        + class View(BaseModel):
        +     euros: Decimal
        +     day: str
        + class LaterView(View): ...
        + Hint = View | LaterView
    """
    value = deploys.across(text, "Order(euros=2, day='2030-01-01')")
    assert repr(value) == "View(euros=Decimal('2'), day='2030-01-01')"


def test_the_old_name_of_a_class_settles_an_ambiguous_union(deploys):
    text = REFUSALS["a renamed member gains a field"][0] + "+ Refund = Repayment"
    assert repr(deploys.across(text, "Refund(80)")) == "Repayment(euros=80, note='')"


LOWER = "  class Hint(BaseModel):\n      to: Annotated[str, AfterValidator(str.lower)]"
SPARES = {
    "no code": ("  class Hint(BaseModel):\n      to: pydantic.HttpUrl", "Hint(to='http://a.example')", False),
    "an optional class": ("  @dataclass\n  class To:\n      to: str\n  Hint = To | None", "To('a')", False),
    "a validator": (LOWER, "Hint(to='a')", True),
    "a date in the future": ("  class Hint(BaseModel):\n      on: pydantic.FutureDate", "Hint(on='9000-01-01')", True),
    "too large": (LOWER, "Hint(to='a' * 17_000)", False),
    "an excluded field": (
        "  class Hint(BaseModel):\n      on: pydantic.FutureDate\n      token: str = Field('secret', exclude=True)",
        "Hint(on='9000-01-01')",
        False,
    ),
}


@cases(("text", "sent", "has_spare"), SPARES)
def test_only_a_small_value_with_code_and_without_secrets_has_a_spare(deploys, text, sent, has_spare):
    task_id = deploys.submit(text, sent)
    stored = pack(deploys.module.app.tasks.get_task(task_id).inputs)
    assert (b"spare" in stored, b"secret" in stored) == (has_spare, False)


UNION = """
  @dataclass
  class Card:
      fee: Decimal
  @dataclass
  class Transfer:
      iban: str
      fee: Decimal
"""
HOLDERS = ["@dataclass\n  class Hint:", "@attrs.define\n  class Hint:", "class Hint(msgspec.Struct):"]


@pytest.mark.parametrize("header", HOLDERS)
def test_a_union_works_in_a_field_also_from_json(deploys, header):
    text = f"{UNION}  {header}\n      payment: Card | Transfer\n      next: 'Hint | None' = None"
    value = deploys.across(text, "Hint(Card(Decimal(1)), Hint(Transfer('XX', Decimal(2))))")
    assert [type(value.payment).__name__, type(value.next.payment).__name__] == ["Card", "Transfer"]

    submitter, fee = TaskSubmitter(deploys.module.app.tasks), Decimal("0.12345678901234567890123")
    value = deploys.outcome(submitter.submit("job", {"value": {"payment": {"iban": "XX", "fee": fee}}}))
    assert value.payment == deploys.module.Transfer("XX", fee)
    assert "Hint.payment: " in deploys.outcome(submitter.submit("job", {"value": {"payment": 5}}))


def test_a_number_that_is_not_finite_never_becomes_none(deploys):
    submitter = TaskSubmitter(
        deploys.load("  class Hint(BaseModel):\n      cap: Decimal | None", is_new=False).app.tasks
    )
    assert "Hint.cap: " in deploys.outcome(submitter.submit("job", {"value": {"cap": float("nan")}}))


def test_a_class_with_a_union_and_a_field_that_cannot_be_stored_is_refused(deploys):
    text = f"{UNION}  @dataclass\n  class Hint:\n      payment: Card | Transfer\n      lock: threading.Thread"
    with pytest.raises(TypeError, match="Thread cannot be stored"):
        deploys.submit(text, "Hint(Card(Decimal(1)), threading.Thread())")
