"""`converge schedules`, and what the other commands do with stored schedules."""

import json

import pytest

from converge.extensions.storage.sqlite import SQLiteStore
from converge.ops import read_audit
from tests.core.app.schedules.test_stored import Office


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")
    with SQLiteStore(tmp_path / "run.db", "process") as store:
        report = Office(store).report
        for user in ("ann", "bob"):
            report.options(user=user).schedule(user).set("0 8 * * *", "a", timezone="Europe/Berlin")
        yield store


def names(converge, *options):
    return [row["name"] for row in json.loads(converge("schedules", "--json", *options).out)]


def test_schedules_are_listed_changed_and_audited(converge, store):
    assert names(converge, "--function", "report", "--user", "ann") == ["ann"]
    assert names(converge, "--after", "report", "ann") == ["bob"]
    assert "There are more" in converge("schedules", "--limit", "1").err
    assert "no stored schedules" in converge("schedules", "--function", "rep").err
    converge("schedules", "pause", "report", "ann", "--reason", "bounces")
    assert "bounces" in converge("schedules").out
    converge("schedules", "resume", "report", "ann")
    assert len(converge("schedules", "backfill", "report", "ann", "2025-03-01..2025-03-03").out.split()) == 3
    converge("schedules", "delete", "report", "ann")
    for action in ("pause", "resume", "delete"):
        assert "no schedule 'ann'" in converge("schedules", action, "report", "ann").err
    assert sorted(entry.action.split()[1] for entry in read_audit(store)) == ["backfill", "delete", "pause", "resume"]


def test_revoke_forget_copy_and_check_know_them(converge, store):
    converge("revoke", "ann")
    assert "revoked" in converge("schedules").out
    assert "under a new grant" in converge("schedules", "resume", "report", "ann").err
    converge("forget", "--user", "ann", "--yes")
    converge("store", "copy", "sqlite:run.db", "sqlite:copy.db")
    assert names(converge, "--store", "sqlite:copy.db") == ["bob"]
    assert converge("store", "check").code == 0
    [key] = store.list("task-schedule:")
    store.put(key, store.get(key) | {"when": "often"})
    assert converge("store", "check").code == 1
    converge("store", "check", "--repair")
    assert names(converge) == []
