"""The digests in journals have to stay comparable: on each version of Python, and in each later release."""

import importlib.util
import sys

import pytest

from converge.extensions.llm._function_digest.digest import function_digest

pytestmark = pytest.mark.quick

PROGRAM = '''
import dataclasses, enum, functools, os, re, typing
from decimal import Decimal
from pathlib import Path

HERE = os.path.dirname(__file__)
PROMPTS = Path(__file__).parent
WORDS = {"b", "a", "c"}
CARD = re.compile(r"\\d{16}", re.I)
cache = {}


class Tier(enum.StrEnum):
    GOLD = "gold"


class Limits(typing.NamedTuple):
    most: Decimal


@dataclasses.dataclass(slots=True)
class Rules:
    limits: Limits
    tone: str = "kind"

    @classmethod
    def usual(cls):
        return cls(Limits(Decimal("1.5")))


RULES = Rules.usual()


async def check(text: "Missing", *more, tier=Tier.GOLD, **named) -> None:
    """Say what is allowed."""
    cache[text] = (PROMPTS / HERE).name
    width = len([word for word in WORDS if word in text])
    match sorted(more, key=lambda item: -item):
        case [first, *_] if (found := CARD.search(text)):
            return f"{found[0]!r:>{width}} {first=} {{}}" "and" f"{Tier.GOLD.value}"
    try:
        return f"{RULES.limits.most:.2f} {Rules.usual()} {list(Tier)}"
    except* ValueError as errors:
        raise KeyError(u"no") from errors
'''


@pytest.fixture
def load(tmp_path, monkeypatch):
    def load(source, name="shop"):
        file = tmp_path / str(len([*tmp_path.iterdir()])) / f"{name}.py"
        file.parent.mkdir()
        file.write_text(source)
        spec = importlib.util.spec_from_file_location(name, file)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, name, module)
        spec.loader.exec_module(module)
        return module

    return load


def test_a_digest_is_the_same_on_each_version_of_python(load):
    assert function_digest(load(PROGRAM).check) == "9c8b6067bc8401f6"


def test_a_digest_does_not_depend_on_the_file_or_on_what_the_process_has_done(load):
    moved = load("\n# A comment.\n" + PROGRAM, name="desk")
    moved.cache["ann"] = "seen"
    assert function_digest(moved.check) == function_digest(load(PROGRAM).check)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"1.5"', '"1.6"'),
        ('"kind"', '"rude"'),
        (", re.I", ""),
        ('"gold"', '"tin"'),
        ("-item", "item"),
        (" in text])", " not in text])"),
        (":.2f", ":.3f"),
        ("{first=}", "{width=}"),
        ("KeyError", "OSError"),
    ],
)
def test_a_digest_changes_with_the_code_and_its_constants(load, old, new):
    assert function_digest(load(PROGRAM.replace(old, new)).check) != function_digest(load(PROGRAM).check)


def test_a_digest_runs_none_of_the_programs_code(load):
    source = """
calls = []

class Lazy:
    def __getattr__(self, name):
        calls.append(name)

    @property
    def limit(self):
        calls.append("limit")

settings = Lazy()

def check(text):
    return settings.limit or settings.other or str(settings)
"""
    module = load(source)
    assert function_digest(module.check) is not None
    assert module.calls == []
