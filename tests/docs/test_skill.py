"""The skill for coding assistants has the Agent Skills format, and its examples do what it shows."""

import re

import pytest
import skills_ref

from tests.docs.following import RUNNABLE, follow
from tests.docs.reader import ROOT, blocks_of

pytestmark = pytest.mark.quick

SKILL = ROOT / "converge-core/src/converge/.agents/skills/converge"
FILES = sorted(SKILL.rglob("*.md"))


def links_of(file):
    return {file.parent / target for target in re.findall(r"\]\((.*?)\)", file.read_text())}


def test_the_reference_validator_accepts_the_skill():
    assert skills_ref.validate(SKILL) == []


def test_the_skill_links_to_each_of_its_files_and_to_nothing_outside_the_wheel():
    assert links_of(SKILL / "SKILL.md") == set(SKILL.glob("references/*"))
    for file in FILES:
        assert links_of(file) <= set(FILES)


@pytest.mark.slow
@pytest.mark.parametrize("file", FILES, ids=lambda file: file.name)
def test_every_example_does_what_the_skill_shows(file, tmp_path):
    blocks = blocks_of(file)
    assert {block.language for block in blocks} <= {*RUNNABLE, "toml"}
    assert not any(block.is_excused for block in blocks)
    follow(blocks, tmp_path)
