"""Each promise in docs/reference/guarantees.md names tests that exist and that one of the two tiers runs."""

from __future__ import annotations

import importlib
import re
from itertools import accumulate

import pytest

from tests.docs.reader import ROOT

PAGE = (ROOT / "docs/reference/guarantees.md").read_text()
TEST = re.compile(r"(?m)^- `(tests/.*)`$")


def is_soak(mark: pytest.Mark) -> bool:
    """Whether this mark leaves no case of a test outside the soak."""
    if mark.name == "parametrize":
        return all(any(map(is_soak, getattr(case, "marks", ()))) for case in mark.args[1])
    return mark.name == "soak"


def test_every_guarantee_names_its_tests() -> None:
    _introduction, *guarantees = PAGE.split("\n\n**")
    assert guarantees
    assert [guarantee for guarantee in guarantees if not TEST.search(guarantee)] == []


def test_the_named_tests_exist_and_are_not_left_to_the_soak() -> None:
    for test in TEST.findall(PAGE):
        file, *names = test.split("::")
        assert "::test_" in test, "name a test function"
        module = importlib.import_module(file.removesuffix(".py").replace("/", "."))
        for scope in accumulate(names, getattr, initial=module):
            marks = getattr(scope, "pytestmark", [])
            assert not any(map(is_soak, marks if isinstance(marks, list) else [marks])), f"{test} is marked soak"
