"""What a user is likely to write either works, or ends in an error that names the cure."""

import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta

import pytest

from converge.app import App
from converge.core.tools import ToolCall, tool


async def double(number: int) -> int:
    return 2 * number


def test_a_delay_can_be_a_moment():
    app = App("memory")
    task = app.task(double)
    moment = datetime.now(UTC) + timedelta(seconds=0.3)
    assert app.run(task.options(delay=moment).submit(1)) == 2
    assert time.time() >= moment.timestamp()
    assert app.run(task.options(delay=moment - timedelta(days=1)).submit(2)) == 4
    with pytest.raises(ValueError, match="delay needs a time zone"):
        task.options(delay=moment.replace(tzinfo=None))
    with pytest.raises(TypeError, match="each run of a schedule has its own delay"):
        task.options(delay=moment).schedule("daily")


def test_the_timeout_of_a_tool_can_be_a_timedelta():
    assert tool(timeout_sec=timedelta(minutes=2))(double).timeout_sec == 120
    with pytest.raises(ValueError, match="above 0"):
        tool(timeout_sec=timedelta())


@pytest.mark.parametrize("rest", [({"city": "Rome"},), (None, "{not json")])
def test_the_call_of_a_tool_refuses_the_arguments_of_a_models_call(rest):
    with pytest.raises(TypeError, match=r"import it from converge\.extensions\.llm"):
        ToolCall("1", "look_up", *rest)


DEBUGGED = """
from converge.app import App

app = App("memory")

@app.task(isolation={isolation!r})
def double(number: int) -> int:
    breakpoint()
    return 2 * number

if __name__ == "__main__":
    print(app.run(double.submit(21)))
"""


@pytest.mark.real_starts
@pytest.mark.parametrize(("isolation", "text"), [("process", 'give it isolation="thread"'), ("thread", "42")])
def test_a_breakpoint_in_a_process_names_the_isolation_in_which_it_works(tmp_path, monkeypatch, isolation, text):
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    (tmp_path / "debugged.py").write_text(DEBUGGED.format(isolation=isolation))
    command = [sys.executable, "debugged.py"]
    ended = subprocess.run(command, cwd=tmp_path, input="c\n", capture_output=True, text=True, timeout=60, check=False)
    assert text in (ended.stderr if ended.returncode else ended.stdout).splitlines()[-1]
