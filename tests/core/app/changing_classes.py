"""Programs with a class `Payout`, before and after a deploy: kinds of class, changes of a class, and nestings."""

import sys
from dataclasses import dataclass, field, replace
from decimal import Decimal
from textwrap import indent
from types import ModuleType

import msgspec

HEAD = """\
import collections, dataclasses, enum, typing, uuid
from decimal import Decimal
from typing import Annotated, NamedTuple
import attrs, msgspec, pydantic
from typing_extensions import TypedDict

class Person(enum.Enum):
    ANN = "ann"
"""
TASK = """
from converge.app import App
app = App(store)

@app.task
async def job(value: {hint}) -> None:
    arrived.append(value)
"""


@dataclass(frozen=True)
class Kind:
    header: str
    hook: str | None = None  # begins the method that runs for each new instance
    factory: str | None = None


AFTER = '@pydantic.model_validator(mode="after")\ndef check(self):'
POST_INIT = "def __post_init__(self):"
FACTORY = "dataclasses.field(default_factory={})"
KINDS = {
    "dataclass": Kind("@dataclasses.dataclass(frozen=True)\nclass {}:", POST_INIT, FACTORY),
    "slots": Kind("@dataclasses.dataclass(frozen=True, slots=True)\nclass {}:", POST_INIT, FACTORY),
    "attrs": Kind("@attrs.frozen\nclass {}:", "def __attrs_post_init__(self):", "attrs.Factory({})"),
    "struct": Kind("class {}(msgspec.Struct, frozen=True):", POST_INIT, "msgspec.field(default_factory={})"),
    "model": Kind("class {}(pydantic.BaseModel, frozen=True):", AFTER, "pydantic.Field(default_factory={})"),
    "pydantic dataclass": Kind("@pydantic.dataclasses.dataclass(frozen=True)\nclass {}:", AFTER, FACTORY),
    "named tuple": Kind("class {}(NamedTuple):"),
}

CODES = {
    "no code": "",
    "lower case": 'put(self, "to", self.to.lower())',
    "in cents": 'put(self, "amount", self.amount * 100)',
    "file is gone": 'if is_gone: raise ValueError("no such file")',
}


@dataclass(frozen=True)
class Version:
    """One version of the class. A line of `fields` or `code` may name `{factory}`."""

    name: str = "Payout"
    fields: tuple[str, ...] = ("amount: int", "to: str", "express: bool", 'note: str = ""')
    code: str = ""
    module: str = "shop"
    kind: str | None = None


OLD = Version()


@dataclass(frozen=True)
class Change:
    """The `new` version, and the `differences` to the fields that were sent; a function gets the sent value."""

    new: Version
    differences: dict = field(default_factory=dict)
    refuses: str | None = None  # the field that can never fit
    validates: str | None = None  # the field that needs a validation which accepts, and does not repeat
    warns: str | None = None


def adding(line, **more):
    return replace(OLD, fields=(*OLD.fields, line), **more)


def replacing(index, *lines):
    return replace(OLD, fields=(*OLD.fields[:index], *lines, *OLD.fields[index + 1 :]))


GONE = object()
MIGRATION = 'if self.unit == "old": put(self, "to", self.to + "@example.org"); put(self, "unit", "new")'
CHANGES = {
    "none": Change(OLD),
    "a field with a default": Change(adding('unit: str = "cents"'), {"unit": "cents"}),
    "a field with a factory": Change(adding("tags: tuple[int, ...] = {factory}"), {"tags": (1,)}),
    "a field without a default": Change(replacing(2, "express: bool", "unit: str"), refuses="unit"),
    "a field less": Change(replacing(2), {"express": GONE}, warns="'express'"),
    "a wider type": Change(replacing(1, "to: str | None")),
    "an enum for a text": Change(replacing(1, "to: Person"), {"to": lambda _: "Person.ANN"}, validates="to"),
    "a decimal for an int": Change(replacing(0, "amount: Decimal"), {"amount": Decimal}, validates="amount"),
    "an int for a text": Change(replacing(1, "to: int"), refuses="to"),
    "a bound": Change(
        replacing(0, "amount: Annotated[int, msgspec.Meta(le=10), pydantic.Field(le=10)]"), refuses="amount"
    ),
    "another default": Change(replacing(3, 'note: str = "other"')),
    "another order": Change(replace(OLD, fields=("to: str", "express: bool", "amount: int", 'note: str = ""'))),
    "a migration": Change(
        adding('unit: str = "old"', code=MIGRATION), {"to": lambda to: to + "@example.org", "unit": "new"}
    ),
    "a renamed field": Change(replacing(3, 'remark: str = ""'), refuses="note"),
    "a validator that repeats": Change(replace(OLD, code=CODES["in cents"]), validates="amount"),
    "another name": Change(replace(OLD, name="Payment")),
    "another module": Change(replace(OLD, module="models")),
    "a pydantic model": Change(replace(OLD, kind="model")),
    "a dataclass": Change(replace(OLD, kind="dataclass")),
}


@dataclass(frozen=True)
class Nesting:
    """How `{}` is nested in a `hint` and in a `value`, and how it is taken `out` again. `#` numbers a `holder`."""

    hint: str
    value: str = "{}"
    out: str = "{}"
    holder: str = ""


def in_field(header):
    return Nesting("Holder#", "Holder#(count=1, item={})", "{}.item", f"{header}\n    count: int\n    item: {{}}")


NESTINGS = {
    "list": Nesting("list[{}]", "[{0}, {0}]", "{}[1]"),
    "tuple": Nesting("tuple[int, {}]", "(1, {})", "{}[1]"),
    "dict": Nesting("dict[int, {}]", "{{7: {}}}", "{}[7]"),
    "deque": Nesting("collections.deque[{}]", "collections.deque([{}])", "{}[0]"),
    "optional": Nesting("{} | None"),
    "dataclass": in_field("@dataclasses.dataclass\nclass Holder#:"),
    "attrs": in_field("@attrs.define\nclass Holder#:"),
    "struct": in_field("class Holder#(msgspec.Struct):"),
    "model": in_field("class Holder#(pydantic.BaseModel):"),
    "named tuple": in_field("class Holder#(NamedTuple):"),
    "typed dict": replace(in_field("class Holder#(TypedDict):"), out='{}["item"]'),
}
INNERMOST = {
    "alone": Nesting("{}"),
    "set": Nesting("frozenset[{}]", "frozenset([{}])", "next(iter({}))"),
    "first of a union": Nesting("{} | Twin"),
    "second of a union": Nesting("Twin | {}"),
}


def class_source(kind_name, version, code):
    kind = KINDS[version.kind or kind_name]
    factory = kind.factory.format("lambda: (1,)") if kind.factory else "(1,)"
    lines = [line.format(factory=factory) for line in version.fields]
    statements = [line for line in (code, version.code) if line]
    if statements:
        ending = ["return self"] if kind.hook == AFTER else []
        lines += [kind.hook, indent("\n".join(statements + ending), "    ")]
    return kind.header.format(version.name) + "\n" + indent("\n".join(lines), "    ") + "\n"


def put(value, name, part):
    setter = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
    setter(value, name, part)


def load(name, source, **names):
    module = sys.modules[name] = ModuleType(name)
    vars(module).update(names)
    exec(source, vars(module))
    return module


def deploy(number, kind, version, code, nestings, **names):
    """Import a version of the program, as a new process would. `number` keeps its modules from those of others."""
    classes = load(f"{version.module}{number}", HEAD + class_source(kind, version, code), put=put, **names)
    hint = version.name
    source = class_source(kind, replace(OLD, name="Twin"), "")
    for depth, nesting in enumerate(nestings):
        source += nesting.holder.replace("#", str(depth)).format(hint) + "\n"
        hint = nesting.hint.replace("#", str(depth)).format(hint)
    shared = {name: value for name, value in vars(classes).items() if not name.startswith("__")}
    return load(f"shop{number}", source + TASK.format(hint=hint), **shared)


def nested(text, nestings):
    for depth, nesting in enumerate(nestings):
        text = nesting.value.replace("#", str(depth)).format(text)
    return text


def taken_out(value, nestings):
    for nesting in reversed(nestings):
        value = eval(nesting.out.format("value"))
    return value
