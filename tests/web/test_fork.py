"""An app that was used before a fork works in the child, and in the parent."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("forking.py")


def check(folder, store_name, given_as):
    command = [sys.executable, "-W", "ignore:This process", PROGRAM, store_name, given_as]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=200)
    assert (done.stdout, done.stderr) == ("[0, 0, 0] 10", "")


def test_parent_and_child_each_use_a_named_store(tmp_path):
    check(tmp_path, "sqlite:tasks.db", "name")


@pytest.mark.soak
@pytest.mark.parametrize("given_as", ["name", "object"])
def test_parent_and_child_have_their_own_postgres_connections(tmp_path, postgres, given_as):
    check(tmp_path, f"{postgres.url}?schema=by_{given_as}", given_as)


@pytest.mark.soak
@pytest.mark.parametrize("store_name", ["file:tasks"])
def test_a_store_object_is_opened_again(tmp_path, store_name):
    check(tmp_path, store_name, "object")
