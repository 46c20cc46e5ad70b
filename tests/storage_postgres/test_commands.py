"""The commands on PostgreSQL: no call of the server for each task, and no password in any output."""

import json
from typing import Any

import pytest
from click.testing import CliRunner

from converge.application._store_names import named_store
from converge.cli.main import cli
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.postgres._connection import PostgresConnection
from tests.storage_postgres.conftest import execute

COMMANDS = (
    *("tasks --limit 300", "tasks --limit 300 --json", "task t1", "why t1", "top", "agents", "pools", "doctor"),
    *("approvals list", "submit add", "release t0", "cancel t1", "retry t1", "forget --older-than 1d"),
)


def test_commands_take_few_round_trips(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with named_store(url).open(create=True) as store:
        tasks = TaskManager(store)
        tasks.submit_many(Task(f"t{n}", depends_on=["t0"] if n else []) for n in range(300))
        tasks.claim("worker", "t0")
    calls, wait = list[str](), PostgresConnection._result

    def counting(*arguments: Any, **options: Any) -> Any:
        calls.append(command)
        return wait(*arguments, **options)

    monkeypatch.setattr(PostgresConnection, "_result", counting)
    for command in COMMANDS:
        done = CliRunner().invoke(cli, [*command.split(), "--store", f"{url}&password=hunter2"])
        assert (done.exit_code, "hunter2" in done.output) == (int(command == "doctor"), False), done.output
        assert 0 < calls.count(command) < 40, command


@pytest.mark.soak
def test_commands_that_only_read_create_nothing(server, url, schema, tmp_path):
    config = tmp_path / "converge.toml"
    config.write_text(f'[store]\nuse = "postgres"\nurl = "{url}"\n')
    commands = [f"{name} --store" for name in ("tasks", "top", "agents", "pools", "doctor", "approvals list")]
    for command in (*commands, "store check"):
        for name in (url, str(config)):
            done = CliRunner().invoke(cli, [*command.split(), name])
            assert done.exit_code == 0, done.output
    assert execute(server, f"SELECT to_regnamespace('{schema}')") == [(None,)]


def test_repair_says_that_a_sound_store_is_sound(url: str) -> None:
    with named_store(url).open(create=True) as store:
        TaskManager(store).submit(Task("t"))
    done = CliRunner().invoke(cli, ["store", "check", url, "--repair"])
    assert (done.exit_code, done.output) == (0, "0 problems repaired\nsound: no problems found\n")
    done = CliRunner().invoke(cli, ["store", "check", url, "--repair", "--json"])
    assert (done.exit_code, json.loads(done.output)) == (0, {"sound": True, "problems": [], "repaired": []})


def test_the_doctor_does_not_show_the_password_of_a_server_that_refuses_it(url: str) -> None:
    done = CliRunner().invoke(cli, ["doctor", "--store", f"postgres://nobody:hunter2@{url.rpartition('@')[2]}"])
    assert (done.exit_code, "problem  store" in done.output, "hunter2" in done.output) == (1, True, False)
