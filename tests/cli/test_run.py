"""`converge run` as a user meets it when something is wrong with the config: one readable line, and exit code 2."""

import json
import os
import subprocess
import sys
lazy from collections.abc import Callable, Iterator
lazy from pathlib import Path

import pytest

lazy from tests.cli.conftest import Converge

CONFIG = """
[store]
use = "sqlite"
path = "state.db"

[run]
until = "walker"

[settings]
steps = 2

[[pools]]
id = "walkers"
governance = { use = "democratic" }

[[agents]]
name = "walker"
class = "walkers:Walker"
pools = ["walkers"]
options = "settings"
"""

AGENTS = """
from attrs import frozen
from converge.core.agent import Agent, AgentState


@frozen
class Settings:
    steps: int = 1


class Walker(Agent):
    converge_options = Settings

    def __init__(self, identity, steps):
        super().__init__(identity)
        self.steps = steps

    def decide(self, messages, tasks):
        print(f"{self.steps} steps, pools {self.context.pools.get_pools_for_agent(self.id)}")
        self.state = AgentState.OFFLINE
        return []
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "converge.toml").write_text(CONFIG)
    (tmp_path / "walkers.py").write_text(AGENTS)
    return tmp_path


@pytest.fixture
def rejected(project: Path, converge: Converge, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., str]]:
    """Calls `converge run` in this process, with a mistake in the config, and returns the error it prints."""
    monkeypatch.setattr(sys, "path", [*sys.path])  # the config's folder is put there

    def rejected(*options: str) -> str:
        done = converge("run", *options)
        assert (done.code, done.out) == (2, ""), done.err
        assert done.err.startswith("Error: "), done.err
        assert "Traceback" not in done.err
        return done.err

    yield rejected
    sys.modules.pop("walkers", None)


def run(folder: Path, *options: str, environment: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "converge.cli", "run", *options],
        cwd=folder, capture_output=True, text=True, timeout=60, env={**os.environ, **(environment or {})}, check=False,
    )  # fmt: skip


@pytest.mark.quick
@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_the_agents_of_the_file_run_until_they_are_done(project: Path, processes: int) -> None:
    done = run(project, "--set", f"run.processes={processes}")
    assert (done.returncode, done.stdout) == (0, "2 steps, pools ['walkers']\n"), done.stderr


@pytest.mark.soak
def test_the_environment_overrides_the_file_and_a_setting_overrides_both(project: Path) -> None:
    environment = {"CONVERGE_SETTINGS__STEPS": "3"}
    assert run(project, environment=environment).stdout.startswith("3 steps")
    assert run(project, "--set", "settings.steps=4", environment=environment).stdout.startswith("4 steps")


@pytest.mark.soak
def test_all_processes_log_to_one_file_with_the_names_of_their_agents(project: Path) -> None:
    (project / "converge.toml").write_text(
        """
        [store]
        use = "sqlite"
        path = "state.db"
        [log]
        file = "run.log"
        format = "json"
        [plugins]
        hooks = ["log"]
        [[agents]]
        class = "walkers:Walker"
        count = 2
        """
    )
    done = run(project, "--processes", "2", "--log-level", "info")
    assert (done.returncode, done.stderr.count("\n")) == (0, 1), done.stderr
    assert done.stderr.startswith("walker: running in 2 processes on sqlite:state.db; stop with kill ")
    lines = [json.loads(line) for line in (project / "run.log").read_text().splitlines()]
    started = [line["agent"] for line in lines if line["message"] == "agent started"]
    assert sorted(started) == ["walker-1", "walker-2"]


@pytest.mark.soak
def test_a_module_may_use_asyncio_when_it_is_imported_but_not_start_its_agents(project: Path) -> None:
    module = project / "walkers.py"
    module.write_text(f"import asyncio\nasyncio.run(asyncio.sleep(0))\n{AGENTS}")
    assert run(project, "--processes", "2").returncode == 0
    module.write_text(
        f"""{AGENTS}
from converge.core.identity import Identity
from converge.network.transport.local import LocalTransport
from converge.runtime.loop import AgentRuntime
import asyncio

async def main():
    agent = Walker(Identity.generate(), 1)
    async with AgentRuntime(agent, LocalTransport(agent.id)) as runtime:
        await runtime.wait_stopped()

asyncio.run(main())
"""
    )
    failed = run(project)
    assert (failed.returncode, failed.stdout) == (2, "")
    assert "importing 'walkers' failed: MissingMainGuard: put the lines that start the program under" in failed.stderr


@pytest.mark.soak
def test_paths_of_the_store_and_of_keys_are_relative_to_the_file(project: Path, tmp_path: Path) -> None:
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    done = run(elsewhere, str(project / "converge.toml"))
    assert done.returncode == 0, done.stderr
    assert (project / "state.db").exists()
    key = project / ".converge" / "keys" / "walker-1.pem"
    assert key.stat().st_mode & 0o777 == 0o600
    assert not list(elsewhere.iterdir())


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("store.use=sqlit", "converge.toml [store]: no store plugin is named 'sqlit'; installed: "),
        ("transport.use=websocket", "converge.toml [transport] uri: is missing; it is required and takes str"),
        (
            "store.pth=x",
            "converge.toml [store] pth: is not an option; valid options are path, durability. Did you mean",
        ),
        ("run.proceses=3", "converge.toml [run]: proceses is not an option"),
        ("run.until=runner", "converge.toml [run] until: no agent is named 'runner'; the agents are walker"),
        ("settngs.steps=3", "converge.toml [settngs]: unknown table"),
        ("settings.step=3", "converge.toml [[agents]] 0 step: is not an option; valid options are steps. Did you mean"),
        ("settings.steps=many", "converge.toml [[agents]] 0 steps: expected int, got the str 'many'"),
        ("agents.0.class=walkers:Runner", "converge.toml [[agents]] 0 class: walkers has no Agent class 'Runner'"),
        ("agents.0.class=runners:Walker", "converge.toml [[agents]] 0 class: there is no module 'runners'"),
        ('agents.0.pools=["runners"]', "converge.toml [[agents]] 0 pools: there is no pool 'runners'"),
        ("pools.0.governance.use=monarchic", "converge.toml [[pools]] 0 governance: no governance plugin is named"),
        ("log.level=loud", "converge.toml [log]: level expected one of 'debug', 'info', 'warning', 'error', got"),
        ("log.file=gone/x.log", "gone/x.log cannot be written: No such file or directory"),
        ("agents.1.count=2", "--set agents.1.count=2: '1' is not the number of an entry; there are 1, counted from 0"),
        ("nonsense", "--set nonsense: a setting is written table.key=value"),
    ],
)
def test_what_is_wrong_is_one_line_with_the_place_and_the_fix(
    rejected: Callable[..., str], setting: str, expected: str, processes: int
) -> None:
    assert expected in rejected("--set", setting, "--set", f"run.processes={processes}").splitlines()[0]


def test_a_store_of_one_process_cannot_be_shared(rejected: Callable[..., str]) -> None:
    error = rejected("--set", 'store={use="memory"}', "--set", "run.processes=2")
    assert "2 processes cannot share the store 'memory', which lives in one" in error


def test_a_plugin_that_is_disabled_is_not_used(rejected: Callable[..., str]) -> None:
    error = rejected("--set", 'plugins.disabled=["store:sqlite"]')
    assert "disabled by" in error
    assert "converge.toml [plugins] disabled" in error


def test_a_file_that_is_not_there_or_not_toml_is_named(project: Path, rejected: Callable[..., str]) -> None:
    assert rejected("other.toml") == "Error: there is no file other.toml. Did you mean 'converge.toml'?\n"
    assert rejected("wakers") == "Error: there is no file or module wakers. Did you mean 'walkers.py'?\n"
    assert rejected("wakers.py") == "Error: there is no file wakers.py. Did you mean 'walkers.py'?\n"
    (project / "converge.toml").write_text("[store\n")
    assert "converge.toml: invalid TOML" in rejected()
    (project / "converge.toml").unlink()
    assert "there is no converge.toml here; name a program, such as `converge run hello.py`, or a config" in rejected()


def test_an_agent_that_cannot_be_imported_shows_why(project: Path, rejected: Callable[..., str]) -> None:
    (project / "walkers.py").write_text("import a_module_that_is_not_there\n")
    assert "importing 'walkers' failed: No module named 'a_module_that_is_not_there'" in rejected()


def test_a_whitelist_that_does_not_name_an_agent_keeps_it_out(rejected: Callable[..., str]) -> None:
    error = rejected("--set", 'pools.0.admission={use="whitelist", agents=["somebody"]}')
    assert "pool 'walkers' does not admit walker, whose id is " in error


@pytest.mark.soak
def test_agents_join_with_the_token_of_their_configuration_if_it_is_the_pools(project):
    admission = "--set", 'pools.0.admission={use="token", token={env="POOL_TOKEN"}}'
    right = run(project, *admission, environment={"POOL_TOKEN": "the right one"})
    assert (right.returncode, right.stdout.splitlines()[-1]) == (0, "2 steps, pools ['walkers']"), right.stderr
    wrong = run(project, *admission, "--set", "run.state=other", environment={"POOL_TOKEN": "a wrong one"})
    assert wrong.returncode == 2
    assert "pool 'walkers' does not admit walker" in wrong.stderr


@pytest.mark.soak
def test_a_pool_that_exists_refuses_a_veto_holder_who_is_no_member(project: Path) -> None:
    assert run(project).returncode == 0
    failed = run(project, "--set", 'pools.0.governance={use="veto", veto_agent_id="x"}')
    assert failed.returncode == 2
    assert "'x' is no member of pool 'walkers'" in failed.stderr


@pytest.mark.soak
def test_debug_shows_the_traceback(project: Path) -> None:
    assert "Traceback" in run(project, "--debug", "--set", "store.use=sqlit").stderr


def test_an_error_without_a_text_is_named(converge, monkeypatch):
    def time_out(**options):
        raise TimeoutError

    monkeypatch.setattr("converge.cli.main.cli", time_out)
    done = converge("run")
    assert (done.code, done.err) == (1, "Error: TimeoutError; --debug shows where\n")


POSTMEN = """
from converge.core.agent import Agent, AgentState
from converge.core.decisions import SendMessage
from converge.core.message import Message
from converge.network.discovery import DiscoveryQuery


class Sender(Agent):
    sent = False

    async def decide(self, messages, tasks):
        if self.outcomes or self.sent:
            return []
        while not (found := await self.context.discover(DiscoveryQuery(capabilities=["reading"]))):
            pass
        self.sent = True
        await self.context.network.transport.send(Message(recipient=found[0].id, payload={"hello": 1}))
        return []


class Receiver(Agent):
    def decide(self, messages, tasks):
        if messages:
            print("received", messages[0].payload, flush=True)
            self.state = AgentState.OFFLINE
        return []
"""


@pytest.mark.soak
def test_the_local_transport_does_not_leave_the_process_and_says_so(project: Path) -> None:
    (project / "postmen.py").write_text(POSTMEN)
    (project / "converge.toml").write_text("""
[store]
use = "sqlite"
path = "state.db"
[run]
until = "receiver"
[[agents]]
class = "postmen:Sender"
[[agents]]
class = "postmen:Receiver"
capabilities = ["reading"]
""")
    assert run(project).stdout == "received {'hello': 1}\n"
    stopped = subprocess.Popen(
        [sys.executable, "-m", "converge.cli", "run", "--set", "run.processes=2"],
        cwd=project, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert stopped.stderr is not None
    try:
        line = next(line for line in stopped.stderr if "not sent: " in line)
        assert "no agent of that id runs in this process" in line
        assert "choose a transport that crosses processes" in line
    finally:
        stopped.terminate()
        stopped.communicate(timeout=30)
    assert stopped.returncode == 130
