"""The example of the page on pools runs, and what it asserts holds."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

PAGE = Path(__file__).parents[3] / "docs/reference/pools.md"


def test_the_example_does_what_it_asserts() -> None:
    program = "".join(re.findall(r"```python\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL))
    assert "\nassert " in program
    exec(compile(program, PAGE.name, "exec"), {})
