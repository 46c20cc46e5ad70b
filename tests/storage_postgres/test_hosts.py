"""The command on PostgreSQL."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from local_postgres import LocalPostgres

from converge.application._plugins import ConfiguredPlugins
from converge.application.config import Config
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.postgres import PostgresStore
from converge.extensions.storage.sqlite import SQLiteStore
from tests.e2e.conftest import EXAMPLE, Audit


@pytest.mark.soak
def test_two_hosts_share_the_audit_and_end_together(tmp_path: Path) -> None:
    corpus = Audit(tmp_path, files=30, functions=5).corpus
    command = [sys.executable, str(EXAMPLE.parent / "cluster" / "two_hosts.py"), str(corpus)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "4 of 4 members reported" in done.stdout
    assert "different settings" not in done.stderr
    assert sum(json.loads((tmp_path / "report.json").read_text())["members"].values()) == 30


@pytest.mark.quick
def test_a_project_moves_from_sqlite_with_its_results_claims_and_open_tasks(url: str, tmp_path: Path) -> None:
    with SQLiteStore(tmp_path / "old.db") as old:
        tasks = TaskManager(old)
        tasks.submit_many([Task("done"), Task("held"), Task("open")])
        tasks.claim_many("anna", ["done", "held"])
        tasks.report("anna", "done", 1)
        subprocess.check_output(
            [sys.executable, "-m", "converge.cli", "store", "copy", "sqlite:old.db", url], cwd=tmp_path
        )
    with PostgresStore(url) as new:
        tasks = TaskManager(new)
        assert tasks.wait("done").result == 1
        assert [task.id for task in tasks.list_pending_tasks()] == ["open"]
        assert tasks.release_orphans("anna") == ["held"]


def test_a_move_to_postgresql_and_back_keeps_the_order_of_waiting_tasks(url: str, tmp_path: Path) -> None:
    task_ids = [f"task-{7 * number % 30}" for number in range(30)]
    with SQLiteStore(tmp_path / "old.db") as old:
        for task_id in task_ids:
            TaskManager(old).submit(Task(task_id))
    for names in (("sqlite:old.db", url), (url, "sqlite:new.db")):
        subprocess.check_output([sys.executable, "-m", "converge.cli", "store", "copy", *names], cwd=tmp_path)
    with SQLiteStore(tmp_path / "new.db") as new:
        assert [task.id for task in TaskManager(new).list_pending_tasks()] == task_ids


@pytest.mark.soak
def test_a_run_can_be_stopped_while_the_server_is_down(server: LocalPostgres, url: str, tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text("from converge.app import App\napp = App()\n@app.task\nasync def job(): ...")
    command = [sys.executable, "-m", "converge.cli", "run", "jobs.py", "--store", url]
    with PostgresStore(url) as store, subprocess.Popen(command, cwd=tmp_path) as run:
        try:
            tasks = TaskManager(store)
            tasks.wait(tasks.submit(Task(objective="job", required_capabilities=["job"])), 60)
        finally:
            server.crash()
            run.terminate()
    server.start()
    assert run.returncode == 130


@pytest.mark.quick
def test_messages_go_through_the_store_unless_a_transport_is_named() -> None:
    assert ConfiguredPlugins(Config()).transport_table() == {"use": "local"}
    assert ConfiguredPlugins(Config(store={"use": "postgres"})).transport_table() == {"use": "store"}
    named = Config(store={"use": "postgres"}, transport={"use": "local"})
    assert ConfiguredPlugins(named).transport_table() == {"use": "local"}
