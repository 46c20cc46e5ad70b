"""examples/coding-team, with a shell in the place of the agent. tests/real_clients runs it with real ones."""

import runpy
import shlex
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from converge.coordination.task_manager import TaskManager
from converge.extensions.storage.sqlite import SQLiteStore
from tests.mcp.serving import command

EXAMPLE = Path(__file__).parents[2] / "examples/coding-team"


def team(*arguments: str | Path) -> str:
    program = runpy.run_path(str(EXAMPLE / "team.py"))["team"]
    return CliRunner().invoke(program, [*map(str, arguments)], catch_exceptions=False).output


@pytest.mark.soak
def test_only_a_change_that_passes_the_tests_is_merged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "my team"
    team("init", folder, "codex")
    added = [team("add", folder, EXAMPLE / file) for file in ("tasks.toml", "issues.json", "issues.json")]
    assert added == ["added 5 of 5 tasks\n", "added 2 of 2 tasks\n", "added 0 of 2 tasks\n"]
    with SQLiteStore(folder / "team.db") as store:
        tasks = TaskManager(store)
        assert tasks.get_tasks(["issue-7"])[0].inputs["paths"] == ["billing.py", "test_billing.py"]
        assert tasks.claim("ann", "discount")
    monkeypatch.chdir(folder / "agent-1")

    subprocess.run("echo 'total = max' >> billing.py && git commit -am Break", shell=True, check=True)
    assert "FAIL: test_prices_add_up" in team("merge", folder, "python3 -m unittest")

    merge = shlex.join(command("fence", "--store", "../converge.toml", "discount#1", "--", "../merge"))
    fix = "echo 'total = sum' >> billing.py && git commit --amend -am Simplify"
    subprocess.run(f"{fix} && {merge}", shell=True, check=True)
    assert subprocess.getoutput("git -C ../origin.git log --format=%s") == "Simplify\nOpen the shop"
