"""The team on its page runs as it is."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

import converge.extensions.llm
from converge.extensions.llm import Reply, ScriptedProvider, ToolCall

PAGE = Path(__file__).parents[2] / "docs/llm-team.md"


@pytest.mark.soak
def test_the_team_gives_a_typed_answer_and_a_transcript(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    search = Reply("", (ToolCall("1", "search", {"word": "last"}),))
    model = ScriptedProvider(['["When?"]', search, "In 2016.", '{"text": "2016", "is_supported": true}'])
    monkeypatch.setattr(converge.extensions.llm, "OpenAIProvider", lambda: model)
    monkeypatch.chdir(tmp_path)
    Path("notes").mkdir()
    Path("notes/time.md").write_text("The last one was in 2016.")
    Path("team.py").write_text(re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[0])
    runpy.run_path(str(tmp_path / "team.py"), run_name="__main__")
    printed = capsys.readouterr()
    assert printed.out == "Answer(text='2016', is_supported=True)\n"
    assert '  ["The last one was in 2016."]\nresearcher > task ' in printed.err
