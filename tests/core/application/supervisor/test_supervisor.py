"""The processes of a run: one that dies or hangs starts again and says why; only one that cannot start ends the run."""

import asyncio
import logging
import signal
import sys
import sysconfig
import time
import urllib.error
import urllib.request
lazy from pathlib import Path

import pytest

from converge.application._supervisor import supervisor as _supervisor
from converge.application.config import Config, load_config
from converge.runtime._work.watch import watch_loop
from converge.runtime.errors import ProcessFailed
from tests.core.runtime.conftest import until

PATIENCE_SEC = 30.0
AGENTS = """
import os, signal, sys, time
from pathlib import Path
from converge.core.agent import Agent, AgentState

LIVES = Path(__file__).with_name("lives")


class Mortal(Agent):
    def decide(self, messages, tasks):
        with LIVES.open("a") as file:
            file.write("x")
        if LIVES.stat().st_size <= int(os.environ["DEATHS"]):
            print("the last words", file=sys.stderr)
            os.kill(os.getpid(), signal.SIGKILL)
        self.state = AgentState.OFFLINE


class Stillborn(Agent):
    def on_start(self):
        raise LookupError("there is no model")


class Blocked(Agent):
    def decide(self, messages, tasks):
        if LIVES.exists():
            self.state = AgentState.OFFLINE
            return
        LIVES.touch()
        while True:
            time.sleep(0.01)
"""


def config(folder: Path, agent: str) -> Config:
    (folder / "mortals.py").write_text(AGENTS)
    (folder / "converge.toml").write_text(
        f"""
        [run]
        processes = 2
        until = "one"
        [store]
        use = "sqlite"
        path = "state.db"
        [http]
        listen = "127.0.0.1:0"
        [[agents]]
        name = "one"
        class = "mortals:{agent}"
        """
    )
    return load_config(folder / "converge.toml")


@pytest.mark.soak
async def test_a_process_that_dies_again_and_again_does_not_end_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_supervisor, "_MAX_STARTS", 1)
    deaths = 2
    monkeypatch.setattr(_supervisor, "_MAX_PAUSE_SEC", 0.1)
    monkeypatch.setenv("DEATHS", str(deaths))
    assert await _supervisor.run(config(tmp_path, "Mortal"))
    told = "process 0 ended with signal SIGKILL and starts again in 0.1 s; its last line was: the last words"
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == [told] * deaths


@pytest.mark.soak
async def test_a_process_that_cannot_start_ends_the_run_with_the_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_supervisor, "_MAX_STARTS", 2)
    with pytest.raises(ProcessFailed) as failed:
        await _supervisor.run(config(tmp_path, "Stillborn"))
    assert str(failed.value) == (
        "process 0 ended with exit code 70 before its agents had started, 2 times in a row; "
        "its last line was: Error: there is no model"
    )


@pytest.mark.soak
async def test_a_process_that_is_blocked_says_where_and_is_started_again_at_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_supervisor, "CHECK_INTERVAL_SEC", 0.1)
    monkeypatch.setattr(_supervisor, "_HANGING_CHECKS", 4)
    url: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    running = asyncio.create_task(_supervisor.run(config(tmp_path, "Blocked"), on_listening=url.set_result))
    health = ""
    async with asyncio.timeout(PATIENCE_SEC):
        while "mortals.py" not in health:
            health = await asyncio.to_thread(read, f"{await url}/health")
        assert "process 0 has not answered for 0 s; it is at " in health
        assert "in decide" in health
        assert await running
    errors = [record.message for record in caplog.records if record.levelno == logging.ERROR]
    (killed,) = [error for error in errors if "mortals.py" in error]  # a busy machine may take long to end the others
    assert killed.startswith("process 0 has not answered for 0 s; it is at ")
    assert "process 0 ended with signal SIGKILL and starts again in 0.1 s" in caplog.messages


async def test_a_stop_ends_the_other_processes_when_one_has_just_exited():
    exited = await asyncio.create_subprocess_exec("true")
    await exited.wait()
    await asyncio.sleep(0)  # asyncio lets go of the process
    living = await asyncio.create_subprocess_exec("sleep", "60")
    await _supervisor._stop([exited, living])
    assert (exited.returncode, living.returncode) == (0, -signal.SIGTERM)


async def test_the_only_process_of_a_run_logs_what_blocks_it(caplog: pytest.LogCaptureFixture) -> None:
    def block() -> None:
        while not caplog.records:
            time.sleep(0.01)

    with watch_loop(0.01):
        block()
        await until(lambda: len(caplog.records) == 2)
    blocked, goes_on = caplog.messages
    assert blocked.startswith("all agents of this process wait: its event loop has been blocked for 0 s; it is at ")
    assert f"{__file__}:" in blocked.partition("\n")[0]
    assert "in block" in blocked.partition("\n")[0]
    assert goes_on == "the event loop is no longer blocked"


@pytest.mark.parametrize(
    "library",
    [sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"), "/usr/lib/python3/dist-packages"],
    ids=["standard", "installed", "of Debian"],
)
@pytest.mark.parametrize(
    "project",
    [f"{sys.prefix}-shop", f"{sys.base_prefix}/src/shop", f"{sysconfig.get_path('purelib')}-shop"],
    ids=["beside Python", "below Python", "beside the libraries"],
)
async def test_what_blocks_is_found_in_the_project_wherever_its_folder_is(project, library, caplog):
    names = {"caplog": caplog, "sleep": time.sleep}
    exec(compile("def wait():\n  while not caplog.records: sleep(0.001)", f"{library}/slow.py", "exec"), names)
    exec(compile("def decide():\n  wait()", f"{project}/agents.py", "exec"), names)
    with watch_loop(0.01):
        names["decide"]()
    assert caplog.messages[0].partition("\n")[0].endswith(f"; it is at {project}/agents.py:2 in decide")


def read(url: str) -> str:
    """What is served there, whatever its status."""
    try:
        with urllib.request.urlopen(url, timeout=PATIENCE_SEC) as answer:
            return str(answer.read().decode())
    except urllib.error.HTTPError as error:
        with error:
            return error.read().decode()
