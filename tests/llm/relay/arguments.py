"""Arguments for marked tools. As a program, it prints a digest of each, for the comparison of processes."""

import re
import sys
import threading
from collections import OrderedDict, UserDict, deque
from dataclasses import InitVar, dataclass, field
from datetime import date
from decimal import Decimal
from enum import Enum
from ipaddress import ip_address
from pathlib import PurePosixPath
from types import SimpleNamespace
from typing import Annotated, Any, NamedTuple

import attrs
import msgspec
import pydantic
import pydantic.v1
from genai_prices.types import Tier

from converge.extensions.llm._relay.fingerprint import Fingerprint


@attrs.frozen
class Attrs:
    value: object


class Struct(msgspec.Struct):
    value: object


@dataclass(frozen=True)
class Buy:
    value: object


@dataclass(frozen=True)
class Sell:
    value: object


@dataclass(frozen=True)
class Hidden:
    value: object = field(repr=False)


@dataclass
class Derived:
    value: InitVar[int]

    def __post_init__(self, value):
        self.double = 2 * value


class Row(NamedTuple):
    value: object


class Model(pydantic.BaseModel, extra="allow"):
    value: Any = None


class Serialized(pydantic.BaseModel):
    value: Annotated[Any, pydantic.PlainSerializer(lambda value: value.number)]


class OldModel(pydantic.v1.BaseModel):
    value: int


@pydantic.dataclasses.dataclass
class Validated:
    value: int


class Size(Enum):
    SMALL = 1
    LARGE = 2


def with_cycle(number):
    items = [Hidden(number)]
    items.append(items)
    return items


# Each function makes unequal values of 1 and 2.
ENCODED_BY_0_4 = {
    "JSON": lambda number: {"b": [number, 0.5, None], "a": "é"},
    "scalars": lambda number: [date(2030, 1, number), Decimal("1.10"), Size(number), PurePosixPath("a"), b"a"],
    "dataclass": Hidden,
    "named tuple": Row,
    "model": lambda number: Model(value={"tea", "jam", number}),
    "root model": pydantic.RootModel[int],
    "pydantic dataclass": Validated,
    "set of attrs": lambda number: {Attrs(number)},
    "tuple as key": lambda number: {(number, 0): Attrs("é")},
    "object with a text": lambda number: {(0,): SimpleNamespace(number=number)},
    "unstorable field": lambda number: Buy([number, threading.Lock()]),
}
IGNORED_BY_0_4 = {
    "attrs": Attrs,
    "struct": Struct,
    "installed dataclass": lambda number: Tier(start=number, price=Decimal(1)),
    "extra field": lambda number: Model(other=number),
    "pydantic 1": lambda number: OldModel(value=number),
    "secret": lambda number: Model(value=pydantic.SecretStr(f"password {number}")),
    "URL": lambda number: pydantic.HttpUrl(f"https://example.com/{number}"),
    "deque": lambda number: deque([number]),
    "user dict": lambda number: UserDict(a=number),
    "bytearray": bytearray,
    "address": ip_address,
    "pattern": lambda number: re.compile(str(number)),
    "hidden in a set": lambda number: {Hidden(number)},
    "hidden in a key": lambda number: {Hidden(number): "a"},
    "cycle": with_cycle,
    "attrs with an unstorable field": lambda number: Attrs([number, threading.Lock()]),
}
OTHERS = {
    "two classes": lambda number: Buy(0) if number == 1 else Sell(0),
    "text or decimal": lambda number: "1" if number == 1 else Decimal(1),
    "unset field": lambda number: Model() if number == 1 else Model(value=None),
    "order": lambda number: OrderedDict.fromkeys("ab" if number == 1 else "ba"),
    "init variable": Derived,
    "serializer": lambda number: Serialized(value=SimpleNamespace(number=number)),
    "nested sets": lambda number: {frozenset("abcdef"): number, (0,): object()},
    "dict from a set": lambda number: Attrs(dict.fromkeys(set("abcdef"), number)),
}
ALL = ENCODED_BY_0_4 | IGNORED_BY_0_4 | OTHERS


def digests():
    return [Fingerprint(make(1)).digest for make in ALL.values()]


if __name__ == "__main__":
    sys.stdout.write(" ".join(digests()))
