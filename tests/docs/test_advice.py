"""The manual and the examples write a workflow in one way: `@app.workflow`."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[2]
OTHER_SPELLING = re.compile(r"@\w+\.(task|every)\(.*durable=|durable ?= ?.strict")


def test_no_page_or_example_spells_a_workflow_otherwise():
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("converge-*/src/**/*.md")]
    for file in [*pages, *ROOT.glob("examples/**/*.py")]:
        assert not OTHER_SPELLING.search(file.read_text(encoding="utf-8")), file
