"""`converge doctor` notices a store that takes no writes, and names the controls."""

import os
import shutil
import time

import pytest
from click.testing import CliRunner

from converge.cli.main import cli
from converge.coordination.controls import Control
from converge.extensions.storage.sqlite import SQLiteStore


def test_a_full_disk_is_a_problem(tmp_path):
    resource = pytest.importorskip("resource")
    SQLiteStore(tmp_path / "run.db").close()
    command = ["doctor", "--write", "--store", f"sqlite:{tmp_path / 'run.db'}"]
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (500_000, limits[1]))
    try:
        done = CliRunner().invoke(cli, command)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert done.exit_code == 1
    assert "its disk takes no writes: File too large" in done.output
    assert " it takes no writes: " in done.output
    done = CliRunner().invoke(cli, command)
    assert (done.exit_code, "sqlite can be written" in done.output) == (0, True)


def test_a_pause_is_a_warning(converge):
    with SQLiteStore("run.db") as store:
        Control(name="bill", by="ops", reason="bank is down", at=time.time()).save(store)
    done = converge("doctor", "--store", "sqlite:run.db")
    assert (done.code, "bill: paused by ops: bank is down" in done.out) == (0, True), done.out


def test_a_bare_file_name_has_a_disk_on_windows(converge, monkeypatch):
    real_disk_usage = shutil.disk_usage

    def disk_usage_of_windows(path):
        if not os.path.dirname(path):  # noqa: PTH120  # a `Path` would give "."
            raise FileNotFoundError(path)
        return real_disk_usage(path)

    monkeypatch.setattr(shutil, "disk_usage", disk_usage_of_windows)
    SQLiteStore("run.db").close()
    done = converge("doctor", "--store", "sqlite:run.db")
    assert done.code == 0, done.out
