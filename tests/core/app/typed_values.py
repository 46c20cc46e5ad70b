"""Classes that are configured in many ways, and a generator of type hints with their values."""

import collections
import dataclasses
import enum
import ipaddress
import math
import threading
from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import numpy as np
import pydantic
from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel


class Html(str):
    __slots__ = ()


class Level(enum.IntEnum):
    LOW = 1


class Point(NamedTuple):
    x: int
    tag: Any


class Movie(TypedDict):
    year: int
    extra: Any


@dataclasses.dataclass
class Payment:
    cents: int


@dataclasses.dataclass
class Refund(Payment):
    reason: str


@dataclasses.dataclass
class Fee:
    cents: int


@dataclasses.dataclass
class Doubled:
    number: int
    loose: object = None
    log: list[str] = dataclasses.field(init=False, default_factory=list)

    def __post_init__(self):
        self.number *= 2
        self.log.append("made")


@attrs.frozen
class Shouted:
    text: str = attrs.field(converter=lambda text: text + "!")


class Renamed(msgspec.Struct, rename="camel", omit_defaults=True, frozen=True):
    unit_price: int = 1
    loose: Any = None

    def __post_init__(self):
        msgspec.structs.force_setattr(self, "unit_price", self.unit_price + 1)


class Aliased(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True, extra="allow")
    is_read: bool = Field(default=False, validation_alias="read")
    is_sent: bool = Field(default=False, serialization_alias="sent")
    is_hidden: bool = Field(default=False, exclude=True)
    unit_price: int = 0


class Derived(Aliased):
    more: int


class Guarded(BaseModel):
    cents: int
    token: str = Field(exclude=True)
    _seen: list[int] = pydantic.PrivateAttr(default_factory=list)

    @pydantic.field_validator("cents")
    @classmethod
    def _to_cents(cls, euros):
        return euros * 100

    @pydantic.computed_field
    def euros(self) -> float:
        return self.cents / 100


class Serialized(BaseModel):
    names: list[str]

    @pydantic.model_serializer
    def _joined(self):
        return ",".join(self.names)


class Strict(BaseModel, strict=True, extra="forbid"):
    day: date
    pair: tuple[int, int]
    url: pydantic.HttpUrl
    host: ipaddress.IPv4Address | None = None


class Locked(BaseModel):
    name: str = ""
    _lock: Any = pydantic.PrivateAttr(default_factory=threading.Lock)


class Login(BaseModel):
    password: pydantic.SecretStr = Field(default=pydantic.SecretStr("default"), exclude=True)


class Box[T](BaseModel):
    item: T


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


@pydantic.dataclasses.dataclass
class Tagged:
    tag: Annotated[str, pydantic.AfterValidator(lambda tag: f"#{tag}")]


def guarded():
    value = Guarded(cents=2, token="t")
    value._seen.append(1)
    return value


STRICT = Strict(day=date(2030, 1, 1), pair=(1, 2), url="https://example.org/a", host=ipaddress.IPv4Address("10.0.0.1"))
LATE = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
LOOSE = [None, True, (1, [2, (3,)]), {7: "a", "7": "b"}, {"$exact": b"", "$value": 1}, collections.Counter("aab")]
KEYS = [
    (int, [0, -(2**63), np.int64(3), Level.LOW]),
    (str, ["", "é", Html("<b>"), np.str_("a")]),
    (date, [date(2030, 1, 1)]),
    (Level, [Level.LOW]),
    (UUID, [UUID(int=7)]),
]
LEAVES = [
    *KEYS,
    (bool, [True, False, np.bool_(True)]),
    (float, [0.5, -0.0, math.inf, math.nan, np.float64(0.1), np.float32(0.5), 2**53 + 1]),
    (bytes, [b"\xff"]),
    (datetime, [LATE, LATE.astimezone(UTC), LATE.replace(tzinfo=None)]),
    (time, [time(1, 2, 3, 4)]),
    (timedelta, [timedelta(days=-1, microseconds=1)]),
    (Decimal, [Decimal("1.10"), Decimal("1E+3")]),
    (Path, [Path("a/b")]),
    (Html, [Html("a")]),
    (Any, LOOSE),
    (object, LOOSE),
    (dict, [{1: (2,)}, collections.OrderedDict(b=1, a=2), collections.defaultdict(list, a=[1])]),
    (collections.Counter[str], [collections.Counter("abb")]),
    (collections.deque[int], [collections.deque([1], 5)]),
    (Point, [Point(1, (2,))]),
    (Movie, [{"year": 1, "extra": (1,)}]),
    (Payment, [Payment(1), Refund(5, "late")]),
    (Payment | Fee, [Payment(1), Fee(1)]),
    (str | Path | date, ["2030-01-01", Path("a"), date(2030, 1, 1)]),
    (Doubled, [Doubled(2), Doubled(1, {7: LATE, "fee": Fee(1), "set": {1, 2}})]),
    (Shouted, [Shouted("a")]),
    (Renamed, [Renamed(0), Renamed(5, (1,))]),
    (Aliased, [Aliased(), Aliased(read=True, is_sent=True, is_hidden=True, other=(1,)), Derived(more=1)]),
    (Guarded, [guarded()]),
    (Serialized, [Serialized(names=["a,b", "c"])]),
    (Strict, [STRICT]),
    (Locked, [Locked(), Locked(name="a")]),
    (Box[Payment], [Box[Payment](item=Refund(1, "late"))]),
    (pydantic.RootModel[set[int]], [pydantic.RootModel[set[int]]({1, 2})]),
    (Cat | Dog, [Cat(), Dog(kind="dog")]),
    (Annotated[Cat | Dog, Field(discriminator="kind")], [Dog()]),
    (Tagged, [Tagged("a")]),
    (pydantic.HttpUrl, [pydantic.HttpUrl("https://example.org")]),
]


def generated(random, depth=2):
    """Return a type hint, and a function that makes values of it."""
    if depth == 0 or random.random() < 0.25:
        hint, values = random.choice(LEAVES)
        return hint, lambda: random.choice(values)
    (hint, make), (other, make_other) = generated(random, depth - 1), generated(random, depth - 1)
    key, keys = random.choice(KEYS)
    holder = dataclasses.make_dataclass(f"Holder{random.getrandbits(40)}", [("one", hint)])

    def some():
        return [make() for _ in range(random.randrange(3))]

    return random.choice(
        [
            (list[hint], some),
            (Sequence[hint], lambda: tuple(some())),
            (tuple[hint, other], lambda: (make(), make_other())),
            (dict[key, hint], lambda: {random.choice(keys): make()}),
            (Mapping[key, hint], lambda: collections.OrderedDict({random.choice(keys): make()})),
            (frozenset[key], lambda: frozenset(keys)),
            (hint | None, lambda: random.choice([make(), None])),
            (holder, lambda: holder(make())),
        ]
    )


def picture(value):
    """Return what can be observed of a value, with the types of all its parts."""
    if isinstance(value, BaseModel):
        parts = [picture([*value]), value.model_fields_set, getattr(value, "_seen", None), hasattr(value, "_lock")]
    elif dataclasses.is_dataclass(value):
        parts = [picture(getattr(value, field.name)) for field in dataclasses.fields(value)]
    elif isinstance(value, dict):
        parts = [picture([*value.items()]), getattr(value, "default_factory", None)]
    elif isinstance(value, list | tuple):
        parts = [*map(picture, value)]
    else:
        parts = sorted(map(repr, value)) if isinstance(value, set | frozenset) else repr(value)
    return type(value), parts
