"""The commands with which people look after a system. The first hour has a test of its own, in tests/docs."""

import asyncio
import json
import logging
import time
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
lazy from collections.abc import Iterator
lazy from pathlib import Path

import pytest

from converge.app import App
from converge.coordination.pool_manager import PoolManager
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.nodes import AgentStatus, NodeDirectory, NodeRecord
from tests.core.runtime.conftest import until
lazy from converge.cli._commands.pools import pools
lazy from tests.cli.conftest import Converge

ADDER = "a" * 64
HOSTILE = "x\x1b[2J\n[red]\u202e"


@pytest.fixture
def tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TaskManager]:
    """A task of each status, named after it."""
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")
    monkeypatch.setenv("LOGNAME", "erin")
    with SQLiteStore(tmp_path / "run.db") as store:
        NodeDirectory(store).write(NodeRecord("n", "host", 7, 0.0, "1", (AgentStatus(ADDER, "adder", "A", ("add",)),)))
        pools, tasks = PoolManager(store), TaskManager(store)
        pools.create_pool({"id": "p"})
        pools.join_pool(ADDER, "p")
        tasks.submit(Task("waiting", "ad", pool_id="p", required_capabilities=["ad"]))
        tasks.claim_many(ADDER, tasks.submit_many(Task(name, "add") for name in ("running", "failed", "done")))
        tasks.fail_task("failed", "no luck", agent_id=ADDER)
        tasks.report(ADDER, "done", 0)
        yield tasks


def data(converge: Converge, *arguments: str) -> Any:
    return json.loads(converge(*arguments, "--json").out)


def ids(converge: Converge, *filters: str) -> list[str]:
    return sorted(task["id"] for task in data(converge, "tasks", *filters))


def test_tasks_are_filtered_by_status_and_pool(converge: Converge, tasks: TaskManager) -> None:
    for status in ("running", "waiting", "failed", "done"):
        assert ids(converge, f"--{status}") == [status]
    assert ids(converge, "--done", "--failed") == ["done", "failed"]
    assert ids(converge, "--pool", "p") == ["waiting"]
    assert converge("tasks", "--done", "--pool", "p").err == "no done tasks in the pool 'p'\n"
    assert converge("tasks", "--limit", "3").err == "there are more than these 3; raise --limit to see them\n"
    assert "\nresult: 0\n" in converge("task", "done").out


def test_agents_and_pools_are_listed(converge: Converge, tasks: TaskManager) -> None:
    assert converge("agents").out.splitlines()[1].split() == ["adder", "host", "7", "add", "idle"]
    (pool,) = data(converge, "pools")
    assert (pool["waiting"], pool["members"]) == (1, [{"id": ADDER, "name": "adder", "online": True}])


def test_looking_writes_nothing_and_hostile_text_stays_text(converge: Converge, tasks: TaskManager) -> None:
    store: Any = tasks.store
    tasks.submit(Task(HOSTILE, HOSTILE, {HOSTILE: HOSTILE}, required_capabilities=[HOSTILE], submitted_by=HOSTILE))
    agent = AgentStatus("b", HOSTILE, "B", (HOSTILE,), last_error=HOSTILE)
    NodeDirectory(store).write(NodeRecord("other", HOSTILE, 8, 0.0, HOSTILE, (agent,)))
    PoolManager(store).join_pool("b", "p")
    before = store.get_many(store.list())
    for command in (["tasks"], ["task", HOSTILE], ["why", HOSTILE], ["top"], ["agents"], ["pools"], ["doctor"]):
        shown = converge(*command).out
        assert (r"x\x1b[2J" in shown, shown.replace("\n", "").isprintable()) == (True, True), command
        assert data(converge, *command)
    assert store.get_many(store.list()) == before


def test_a_wrong_id_stops_everything_and_a_wrong_state_only_its_task(converge: Converge, tasks: TaskManager) -> None:
    assert converge("release", "running", "nothing").code == 1
    assert ids(converge, "--running") == ["running"]
    done = converge("release", "done", "running")
    assert (done.code, done.out, ids(converge, "--running")) == (1, "Released running.\n", [])


def test_inputs_come_from_a_file_and_the_user_is_recorded(
    converge: Converge, tasks: TaskManager, tmp_path: Path
) -> None:
    assert "Cannot read the inputs from in.json" in converge("submit", "add", "@in.json").err
    (tmp_path / "in.json").write_text('{"a": 1}')
    converge("submit", "add", "@in.json", "--id", "t")
    converge("cancel", "t")
    task = data(converge, "task", "t")
    assert (task["inputs"], task["submitted_by"], task["error"]) == ({"a": 1}, "erin", "cancelled by erin")


def test_only_what_has_ended_long_enough_ago_is_forgotten(converge: Converge, tasks: TaskManager) -> None:
    clock: Any = SimpleNamespace(time=lambda: time.time() - 31 * 86_400, monotonic=time.monotonic)
    earlier = TaskManager(tasks.store, clock=clock)
    earlier.submit_many([Task("old"), Task("open")])
    earlier.cancel_task("old")
    for wrong in ((), ("--older-than", "30"), ("--older-than", "1m"), ("done", "--older-than", "1d")):
        assert converge("forget", *wrong).code == 2
    assert converge("forget", "--older-than", "30d").out == "Deleted 1 task.\n"
    assert converge("forget", "open", "done").code == 1
    assert ids(converge) == ["failed", "open", "running", "waiting"]


async def test_an_agent_answers_a_message_from_the_shell(converge: Converge, tasks: TaskManager) -> None:
    app = App(tasks.store)

    @app.agent
    async def halve(number: int) -> int:
        return number // 2

    async with app.workers():
        await until(lambda: "halve" in str(NodeDirectory(tasks.store).nodes()))
        answered = await asyncio.to_thread(converge, "send", "halve", '{"number": 8}', "--wait", "60")
        failed = await asyncio.to_thread(converge, "send", "halve", "--wait", "60")
    assert json.loads(answered.out) == {"result": 4}
    assert (failed.code, failed.err.startswith("Error: halve answered: ")) == (1, True)


def test_a_message_that_cannot_arrive_is_an_error(converge: Converge, tasks: TaskManager) -> None:
    assert "Did you mean 'adder'?" in converge("send", "ader").err
    assert '[transport] use = "store"' in converge("send", "adder").err


def test_a_new_project_overwrites_nothing(converge: Converge, tmp_path: Path) -> None:
    (tmp_path / ".gitignore").write_text("mine")
    assert converge("init").code == 0
    assert (tmp_path / ".gitignore").read_text().startswith("mine\n.converge/\n")
    assert "converge.toml already exists" in converge("init").err


@pytest.mark.quick
def test_the_doctor_names_every_problem_with_its_fix(
    converge: Converge, tasks: TaskManager, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "converge.toml").write_text('agents = [{class = "no_such_module:Clerk"}]')
    key = tmp_path / ".converge/keys/clerk-1.pem"
    key.parent.mkdir(parents=True)
    Identity.generate().save(key)
    key.chmod(0o644)
    done = converge("doctor", "--json")
    problems = {each["check"]: each for each in json.loads(done.out) if each["status"] == "problem"}
    assert (done.code, [*problems]) == (1, ["keys", "config", "tasks"])
    assert all(each["fix"] for each in problems.values())
    assert problems["tasks"]["text"] == "1 task stuck: Nobody offers `ad` (somebody offers `add`)."


@pytest.mark.parametrize(("typed", "completed"), [("wh", "why"), ("tasks --fa", "--failed"), ("retry fa", "failed")])
def test_a_shell_completes_commands_options_and_harmless_ids(
    converge: Converge, tasks: TaskManager, monkeypatch: pytest.MonkeyPatch, typed: str, completed: str
) -> None:
    tasks.submit(Task("fa$(reboot)"))
    assert "_CONVERGE_COMPLETE=zsh_complete" in converge("completion", "zsh").out
    monkeypatch.setenv("_CONVERGE_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", f"converge {typed}")
    monkeypatch.setenv("COMP_CWORD", str(len(typed.split())))
    assert converge().out == f"plain,{completed}\n"


def test_a_second_retry_does_not_pass_off_an_old_failure_as_new(converge: Converge, tasks: TaskManager) -> None:
    for task_id in ("failed", "failed~2"):
        tasks.cancel_task(tasks.requeue(task_id))
    done = converge("retry", "failed")
    assert done.code == 1
    assert done.err == "Error: task failed was already retried without success; run `converge retry failed~3`\n"


def test_a_warning_about_a_broken_record_cannot_control_the_terminal(converge: Converge, tasks: TaskManager) -> None:
    tasks.store.put(f"pool:{HOSTILE}", {HOSTILE: 1})
    with patch.object(logging.getLogger(), "handlers", []):  # as outside of pytest
        warnings = converge("pools").err
    assert r"x\x1b[2J" in warnings
    assert warnings.strip().isprintable()


def test_a_raw_control_character_in_a_warning_is_escaped(converge):
    with (
        patch.object(logging.getLogger(), "handlers", []),
        patch.object(logging.lastResort, "formatter", None),  # an earlier command has set it
        patch.object(pools, "callback", lambda **_: logging.getLogger("acme").warning("bad %s", HOSTILE)),
    ):
        assert converge("pools").err == r"bad x\x1b[2J\n[red]\u202e" + "\n"


def test_an_empty_name_or_pool_submits_nothing(converge: Converge, tasks: TaskManager) -> None:
    assert "NAME is empty" in converge("submit", "").err
    assert "--pool is empty" in converge("submit", "add", "--pool", "").err
    assert ids(converge, "--waiting") == ["waiting"]
