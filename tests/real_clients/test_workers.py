"""The real Claude Code and Codex, set up by `converge work install`. Run these with `make clients`.

Each client has an empty environment and a home of its own. Its proxy is the scripted model, which forwards nothing.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
from contextlib import AsyncExitStack, suppress
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path
from typing import Any

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from tests.e2e.conftest import is_alive
from tests.mcp.conftest import eventually
from tests.mcp.serving import command, program
from tests.real_clients.model import Script, scripted_model

pytestmark = pytest.mark.soak

EXAMPLE = Path(__file__).parents[2] / "examples/coding-team"
PROGRAMS = {
    "claude": ("claude-agent-sdk", "claude_agent_sdk/_bundled/claude"),
    "codex": ("openai-codex-cli-bin", "codex_cli_bin/bin/codex"),
}
ARGUMENTS = {
    "claude": ["-p", "--model", "scripted", "--allowedTools", "Bash,mcp__converge", "--"],
    "codex": ["exec", "--skip-git-repo-check", "--dangerously-bypass-approvals-and-sandbox"],
}
CODEX = """
model = "scripted"
model_provider = "scripted"
check_for_update_on_startup = false
analytics.enabled = false
projects."{folder}".trust_level = "trusted"
model_providers.scripted = {{ name = "scripted", base_url = "{url}/v1", wire_api = "responses" }}
"""


@pytest.fixture(autouse=True)
def installed() -> None:
    for package, _ in PROGRAMS.values():
        try:
            distribution(package)
        except PackageNotFoundError:
            pytest.skip(f"{package} is not installed; `make clients` installs it")


async def run_client(client: str, folder: Path, script: Script) -> None:
    """Run a client in `folder` to the end of its script. Cancelling this kills it."""
    home, (package, file) = folder.with_name(f"home-{folder.name}"), PROGRAMS[client]
    (home / ".codex").mkdir(parents=True)
    with scripted_model(script) as url:
        (home / ".codex/config.toml").write_text(CODEX.format(folder=folder, url=url))
        path = f"{Path(sys.executable).parent}:{os.defpath}"
        (home / ".profile").write_text(f"PATH={path}\n")  # Codex runs commands in a login shell
        environment = {
            "HOME": str(home),
            "PATH": path,
            "DOOR": "open-sesame",
            "HTTP_PROXY": url,
            "HTTPS_PROXY": url,
            "NO_PROXY": "127.0.0.1",
            "ANTHROPIC_BASE_URL": url,
            "ANTHROPIC_API_KEY": "none",
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
        }
        arguments = [str(distribution(package).locate_file(file)), *ARGUMENTS[client], "Work on the team's tasks."]
        process = await asyncio.create_subprocess_exec(
            *arguments, cwd=folder, env=environment, stdin=subprocess.DEVNULL, start_new_session=True
        )
        try:
            assert await asyncio.wait_for(process.wait(), 200) == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()


def run(folder: Path, *arguments: str | Path) -> str:
    folder.mkdir(exist_ok=True)
    return subprocess.check_output(arguments, cwd=folder, text=True)


def answer_in(text: str) -> Any:
    return json.JSONDecoder().raw_decode(text, text.index("{"))[0]


def work_off(shell: str, everybody: threading.Barrier | None = None) -> Script:
    """Runs `shell` for each task; the first time, only when `everybody` has one."""
    while "claim" in (task := answer_in((yield "next_task", {"wait_sec": 3}))) or "note" in task:
        if "claim" in task:
            if everybody is not None:
                everybody.wait(120)
                everybody = None
            output = yield "shell", {"command": shell.format(**task)}
            yield "report", {"claim": task["claim"], "result": output}


@pytest.mark.parametrize("over", ["stdio", "http"])
async def test_ten_tasks_are_ten_executions(tmp_path: Path, over: str) -> None:
    where = ["--store", f"sqlite:{tmp_path}/team.db"]
    async with AsyncExitStack() as stack:
        tasks = TaskManager(stack.enter_context(SQLiteStore(tmp_path / "team.db")))
        ids = tasks.submit_many(Task(f"t{n}", "Write it down", pool_id="team") for n in range(10))
        if over == "http":
            serving = program("work", *where, "--http", "127.0.0.1:0", "--token-env", "DOOR", DOOR="open-sesame")
            server = await stack.enter_async_context(serving)
            assert server.stdout is not None
            where = ["--url", (await server.stdout.readline()).decode().split()[-1], "--token-env", "DOOR"]
        both, shell = threading.Barrier(2), "{fence} echo '{claim}' {you} >> ../done.log"
        async with asyncio.TaskGroup() as clients:
            for client in PROGRAMS:
                run(tmp_path / client, *command("work", "install", client, "--write", *where))
                clients.create_task(run_client(client, tmp_path / client, work_off(shell, both)))
        assert [task.state.value for task in tasks.get_tasks(ids)] == ["completed"] * 10
    done = (tmp_path / "done.log").read_text().split()
    assert sorted(done[::2]) == [f"{task_id}#1" for task_id in ids]
    assert set(done[1::2]) == {"claude-1", "codex-1"}


async def test_the_task_of_a_killed_client_is_taken_over(tmp_path: Path) -> None:
    def stuck() -> Script:
        task = answer_in((yield "next_task", {}))
        yield "shell", {"command": f"{task['fence']} sh -c 'echo $$ > ../pid; exec sleep 200'"}

    for client in PROGRAMS:
        run(tmp_path / client, *command("work", "install", client, "--write", "--store", "sqlite:../team.db"))
    with SQLiteStore(tmp_path / "team.db") as store:
        tasks = TaskManager(store)
        tasks.submit(Task("t", constraints={"claim_ttl_sec": 5}))
        first = asyncio.create_task(run_client("claude", tmp_path / "claude", stuck()))
        await eventually(lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text())
        first.cancel()
        await asyncio.wait({first})
        await eventually(lambda: not is_alive(int((tmp_path / "pid").read_text())))
        await run_client("codex", tmp_path / "codex", work_off("echo '{claim} by {you}'"))
        assert "t#2 by codex-1" in str(tasks.wait("t", 0).result)


async def test_three_agents_merge_all_tasks_of_the_example(tmp_path: Path) -> None:
    team, names, everybody = tmp_path / "team", ["claude", "codex", "claude"], threading.Barrier(3)
    run(EXAMPLE, sys.executable, "team.py", "init", team, *names)
    run(EXAMPLE, sys.executable, "team.py", "add", team, "tasks.toml")
    shell = (
        "git fetch && git switch --detach origin/main && echo '# {claim}' >> {inputs[paths][0]} "
        "&& git add -A && git commit -m '{claim}' && {fence} ../merge"
    )
    async with asyncio.TaskGroup() as clients:
        for number, client in enumerate(names, 1):
            clients.create_task(run_client(client, team / f"agent-{number}", work_off(shell, everybody)))
    log = run(team / "origin.git", "git", "log", "--no-merges", "--format=%s").splitlines()
    merged = sorted(line.partition("#")[0] for line in log if "#" in line)
    assert merged == ["discount", "negative-prices", "readme", "shipping", "stock"]
