"""The runs of docs/recipes/evaluate.md, with a server on loopback in place of the vendor."""

import os
import subprocess
import sys

import pytest

from converge.testing.llm import Answer, FunctionCall
from tests.docs.reader import ROOT, blocks_of
from tests.llm.providers.loopback import LoopbackVendor

pytestmark = pytest.mark.slow
TURN = (
    Answer("", calls=(FunctionCall("price_list", {}),), finish="tool_calls"),
    Answer("Sorry: 3 4 5 6 7 8 9 10 17 tea cake scone Monday Mill Lane"),
)


def test_twenty_questions_are_recorded_replayed_in_part_and_extended(tmp_path):
    agent, tests, _, difference = blocks_of(ROOT / "docs/recipes/evaluate.md")
    (tmp_path / "clerk.py").write_text(agent.text)
    (tmp_path / "test_clerk.py").write_text(tests.text)

    def run(*arguments, **variables):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("OPENAI_")}
        environment |= {"OPENAI_BASE_URL": vendor.url, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables}
        command = [sys.executable, "-m", "pytest", "-q", *arguments]
        ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        return ended.stdout

    with LoopbackVendor("openai") as vendor:
        vendor.will(*TURN * 21)
        assert "20 passed" in run(RECORD="1", OPENAI_API_KEY="sk-0123456")
        assert "3 passed, 17 deselected" in run("-k", "scone")
        (tmp_path / "test_clerk.py").write_text(tests.text.replace("is tea?", "is green tea?"))
        output = run()
        assert "1 failed, 19 passed" in output
        for line in difference.text.splitlines():
            assert line in output
        assert "20 passed" in run(RECORD="1", OPENAI_API_KEY="sk-0123456")
        assert len(vendor.seen) == 21 * len(TURN)
