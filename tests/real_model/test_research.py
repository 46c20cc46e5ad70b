"""`examples/research` with a real model."""

import re
import shutil
from pathlib import Path

import pytest

from tests.examples.research.test_research import EXAMPLE, converge

pytestmark = pytest.mark.soak


def test_it_ends_with_an_answer_or_a_reason(model_url: str, tmp_path: Path) -> None:
    folder = shutil.copytree(EXAMPLE, tmp_path / "research", ignore=shutil.ignore_patterns(".converge", "answer.md"))
    options = "provider.use=openai", f"provider.base_url={model_url}", "max_output_tokens=100", "temperature=0.0"
    done = converge(folder, "converge.toml", *(f"--set=model.{option}" for option in options))
    assert re.match(r"the answer is in answer\.md|no answer: \S", done.stdout), done.stderr
    assert "planner > task research-plan" in done.stderr
    assert "Traceback" not in done.stderr
