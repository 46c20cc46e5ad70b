"""A graph under `converge run`, which is killed, stopped, frozen and retried."""

import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from tests.integrations.langgraph.conftest import eventually

CONFIG = """
[store]
use = "sqlite"
path = "converge.db"

[run]
release_interval_sec = 0.1

[[agents]]
use = "langgraph"
options = { agent = "killed:graph" }
"""
ONCE = {"call1": 1, "order": 1, "stock": 1, "call2": 1, "pay": 1, "call3": 1}


class Project:
    def __init__(self, folder, store):
        self.folder, self.store, self.tasks, self.processes = folder, store, TaskManager(store), []
        self.task = Task(objective="Refund it.", constraints={"claim_ttl_sec": 2, "budget": {"requests": 20}})

    def converge(self, *arguments):
        self.processes.append(subprocess.Popen([sys.executable, "-m", "converge.cli", *arguments], cwd=self.folder))
        return self.processes[-1]

    def lines(self):
        return [tuple(line.split()) for line in (self.folder / "effects").read_text().splitlines()]

    def effects(self):
        return Counter(name for name, _ in self.lines())

    async def run_until(self, *names):
        for name in names:
            (self.folder / f"hold-{name}").touch()
        self.tasks.submit(self.task)
        process = self.converge("run")
        await eventually(lambda: all(self.effects()[name] for name in names))
        return process

    def release(self, name):
        (self.folder / f"hold-{name}").unlink()

    async def ended(self):
        return await eventually(lambda: (found := self.tasks.get_task(self.task.id)).state.is_final and found)


@pytest.fixture
def project(tmp_path):
    for name in ("graphs.py", "killed.py"):
        shutil.copy(Path(__file__).with_name(name), tmp_path)
    (tmp_path / "converge.toml").write_text(CONFIG)
    (tmp_path / "effects").touch()
    with SQLiteStore(tmp_path / "converge.db") as store:
        yield (project := Project(tmp_path, store))
        for process in project.processes:
            process.kill()
            process.wait()


@pytest.mark.soak
async def test_a_kill_in_the_third_of_three_calls_gives_four_calls_and_one_payment(project):
    first = await project.run_until("call3")
    first.kill()
    first.wait()
    project.release("call3")
    project.converge("run")
    assert (await project.ended()).result == "Paid."
    assert project.effects() == ONCE | {"call3": 2}
    budget = project.store.get(f"budget:{project.task.id}")
    assert (budget["spent"]["requests"], len(budget["reserved"])) == (3, 1)


@pytest.mark.soak
async def test_a_tool_beside_the_killed_one_is_not_repeated_and_that_one_keeps_its_key(project):
    first = await project.run_until("order", "stock")
    pages = len(project.store.list("journal:"))
    project.release("order")
    await eventually(lambda: len(project.store.list("journal:")) > pages + 1)
    first.kill()
    first.wait()
    project.release("stock")
    project.converge("run")
    assert (await project.ended()).result == "Paid."
    assert project.effects() == ONCE | {"stock": 2}
    assert len({*project.lines()}) == len(ONCE)


@pytest.mark.soak
async def test_a_deploy_lets_the_running_nodes_finish_and_repeats_nothing(project):
    first = await project.run_until("order", "stock")
    first.terminate()
    for name in ("order", "stock"):
        with pytest.raises(subprocess.TimeoutExpired):
            first.wait(0.7)
        project.release(name)
    first.wait(30)
    assert project.effects().keys() == {"call1", "order", "stock"}
    project.converge("run")
    assert (await project.ended()).result == "Paid."
    assert project.effects() == ONCE


@pytest.mark.soak
async def test_a_replaced_attempt_stores_nothing_and_starts_no_node(project):
    first = await project.run_until("call2")
    first.send_signal(signal.SIGSTOP)
    project.release("call2")
    (other := project.folder / "other").mkdir()  # as on another host, with keys of its own
    (other / "converge.toml").write_text(CONFIG.replace("converge.db", "../converge.db"))
    project.converge("run", "other/converge.toml")
    assert (await project.ended()).result == "Paid."
    journal = project.store.get_many(project.store.list("journal:"))
    first.send_signal(signal.SIGCONT)
    with pytest.raises(subprocess.TimeoutExpired):
        first.wait(1)
    first.terminate()
    first.wait(30)
    assert project.effects() == ONCE | {"call2": 2}
    assert project.store.get_many(project.store.list("journal:")) == journal


@pytest.mark.soak
@pytest.mark.parametrize("is_fresh", [False, True])
async def test_retry_resumes_at_the_node_that_failed_unless_it_is_fresh(project, is_fresh):
    (project.folder / "fail-pay").touch()
    await project.run_until()
    assert "node tools failed: ConnectionError: pay" in (await project.ended()).error
    (project.folder / "fail-pay").unlink()
    assert project.converge("retry", project.task.id, *["--fresh"] * is_fresh, "--wait").wait(60) == 0
    assert project.effects() == (dict.fromkeys(ONCE, 2) | {"call3": 1} if is_fresh else ONCE | {"pay": 2})
    assert len({key for name, key in project.lines() if name == "pay"}) == 1 + is_fresh
    assert project.converge("store", "check").wait(60) == 0


@pytest.mark.soak
async def test_a_retry_does_not_overwrite_later_turns_of_its_session(project):
    (project.folder / "fail-pay").touch()
    project.task.constraints["session"] = "ann"
    await project.run_until()
    failed = await project.ended()
    (project.folder / "fail-pay").unlink()
    project.task = Task(objective="Again.", constraints={"session": "ann"})
    project.tasks.submit(project.task)
    assert (await project.ended()).result == "Paid."
    assert project.converge("retry", failed.id, "--wait").wait(60) == 1
    assert any("has changed since this task began" in (each.error or "") for each in project.tasks.list_tasks())
