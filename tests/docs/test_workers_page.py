"""What the pages on workers say is so: their programs run, and are as short as they say."""

import ast
import json
import re
import runpy
import subprocess
import sys
from pathlib import Path
lazy from collections.abc import Iterator, Sequence

import pytest

import converge.extensions.llm
from converge.extensions.llm import Reply, ScriptedProvider, ToolCall
lazy from converge.extensions.llm import ChatMessage

ROOT = Path(__file__).parents[2]
BLOCKS = re.findall(r"```python\n(.*?)```", (ROOT / "docs/workers.md").read_text(), re.DOTALL)
EXAMPLES = ROOT / "examples/first_steps"
PEERS = ROOT / "benchmarks/peers/first_steps"


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder with `hello.py`, from which modules can be imported."""
    (tmp_path / "hello.py").write_text(BLOCKS[0])
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    sys.modules.pop("hello", None)


def lines(*files: Path) -> int:
    """How many lines of code there are, without blank ones, comments and the docstrings of modules."""
    count = 0
    for file in files:
        text = file.read_text()
        first = ast.parse(text).body[0]
        is_docstring = isinstance(first, ast.Expr)
        count += sum(
            bool(line.strip()) and not line.startswith("#")
            for line in text.splitlines()[first.end_lineno if is_docstring else 0 :]
        )
    return count


def test_every_program_of_the_page_can_be_imported_and_the_first_one_runs(folder: Path) -> None:
    for index, block in enumerate(BLOCKS):
        (folder / f"block_{index}.py").write_text(block)
        runpy.run_path(str(folder / f"block_{index}.py"), run_name=f"block_{index}")
    done = subprocess.run([sys.executable, "hello.py"], cwd=folder, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("3\n", "")


@pytest.mark.parametrize(
    ("program", "printed"),
    [pytest.param("worker", "3\n", marks=pytest.mark.soak), ("talk", "Is walking good for you? It is.\n")],
)
def test_the_first_steps_print_their_result(program: str, printed: str) -> None:
    command = [sys.executable, str(EXAMPLES / f"{program}.py")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == (printed, "")


@pytest.mark.soak
def test_the_agent_with_a_model_uses_its_tool(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def reply(messages: Sequence[ChatMessage]) -> str | Reply:
        if messages[-1].role == "tool":
            return str(json.loads(messages[-1].content))
        return Reply("", (ToolCall("1", "weather", {"city": "Paris"}),), finish="tool_calls")

    monkeypatch.setattr(converge.extensions.llm.OpenAIProvider, "from_options", lambda _: ScriptedProvider(reply))
    (tmp_path / "model.py").write_text((EXAMPLES / "model.py").read_text())
    runpy.run_path(str(tmp_path / "model.py"), run_name="__main__")
    assert capsys.readouterr().out == "It is sunny in Paris.\n"


def test_the_lines_of_the_table_are_those_of_the_programs() -> None:
    table = (PEERS.parent / "README.md").read_text()
    rows = re.findall(r"^\| ([^|]+) \| (?:the same )?(\d+) \|([^|]+)\|([^|]*)\|$", table, re.MULTILINE)
    counted = [
        (lines(EXAMPLES / "worker.py"), lines(PEERS / "autogen_worker.py"), lines(*PEERS.glob("huey_*.py"))),
        (lines(EXAMPLES / "talk.py"), lines(PEERS / "autogen_talk.py"), None),
        (lines(EXAMPLES / "model.py"), lines(PEERS / "autogen_model.py"), None),
        (
            lines(EXAMPLES / "worker.py"),
            lines(PEERS / "autogen_host.py", *PEERS.glob("autogen_remote_*.py")),
            lines(*PEERS.glob("huey_*.py")),
        ),
    ]
    said = [tuple(int(found[0]) if (found := re.findall(r"\d+", cell)) else None for cell in row[1:]) for row in rows]
    assert said == counted
