"""`converge fence`, with real processes."""

import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from converge.mcp_server._work.commands import fence
from tests.e2e.conftest import is_alive
from tests.mcp.conftest import eventually
from tests.mcp.serving import command, program

STUBBORN = "trap '' TERM; setsid sleep 200 & echo $$ $!; wait"


@pytest.fixture(autouse=True)
def tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TaskManager]:
    monkeypatch.setenv("CONVERGE_STORE", f"sqlite:{tmp_path}/team.db")
    with SQLiteStore(tmp_path / "team.db") as store:
        tasks = TaskManager(store)
        tasks.claim("ann", tasks.submit(Task("t")))
        yield tasks


@contextmanager
def fenced(script: str, *options: str) -> Iterator[tuple[subprocess.Popen[str], list[str]]]:
    """The fence, and the words of the first line that its command prints."""
    arguments = command("fence", *options, "t#1", "--", "sh", "-c", script)
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process, process.stdout.readline().split()
        finally:
            process.kill()


def take_over(tasks: TaskManager) -> None:
    tasks.revoke_claim("t", by="test")
    assert tasks.claim("bob", "t")


def test_the_command_gets_the_epoch_and_gives_the_exit_code() -> None:
    with fenced("echo $CONVERGE_CLAIM $CONVERGE_TASK $CONVERGE_EPOCH; exit 3") as (process, words):
        assert (words, process.wait(60)) == (["t#1", "t", "1"], 3)


def test_nothing_runs_without_the_claim(tasks: TaskManager, tmp_path: Path) -> None:
    take_over(tasks)
    tasks.claim("ann", tasks.submit(Task("expired", constraints={"claim_ttl_sec": 0.1})))
    time.sleep(0.15)
    for claim, reason in {"expired#1": "put back", "t#1": "taken over", "t#3": "only at", "u#1": "not found"}.items():
        result = CliRunner().invoke(fence, [claim, "--", "touch", str(tmp_path / "pushed")])
        assert (result.exit_code, reason in result.stderr) == (75, True), result.stderr
    assert not (tmp_path / "pushed").exists()


@pytest.mark.parametrize("seconds", [60, pytest.param(1, marks=[pytest.mark.soak, pytest.mark.alone])])
def test_a_takeover_ends_the_command_and_all_that_it_started(tasks: TaskManager, seconds: float) -> None:
    with fenced(STUBBORN) as (process, pids):
        take_over(tasks)
        assert "t#1 is no longer held" in process.communicate(timeout=seconds)[1]
        assert (process.returncode, [is_alive(int(pid)) for pid in pids]) == (75, [False, False])


async def test_the_command_does_not_outlive_a_killed_fence() -> None:
    with fenced("setsid sleep 200 & echo $!; wait") as (process, (pid,)):
        process.kill()
        await eventually(lambda: not is_alive(int(pid)))


@pytest.mark.soak
async def test_the_command_does_not_go_on_while_the_fence_is_suspended() -> None:
    with fenced("echo $$; sleep 200") as (process, (pid,)):
        process.send_signal(signal.SIGSTOP)
        await eventually(lambda: not is_alive(int(pid)))
        process.send_signal(signal.SIGCONT)
        assert process.wait(60) == 75


@pytest.mark.soak
async def test_a_claim_that_cannot_be_confirmed_counts_as_lost() -> None:
    async with program("work", "--http", "127.0.0.1:0") as server:
        assert server.stdout is not None
        with fenced(STUBBORN, "--url", (await server.stdout.readline()).decode().split()[-1]) as (process, _):
            server.send_signal(signal.SIGSTOP)
            try:
                assert "could not be confirmed for 5 s" in process.communicate(timeout=60)[1]
            finally:
                server.send_signal(signal.SIGCONT)
