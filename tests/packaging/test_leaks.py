"""A leak fails the file that has caused it, and the summary names it."""

import os
import subprocess
import sys

from tests.packaging.conftest import ROOT

LEAKING = """
import gc, socket, pytest

async def forgotten(): ...

@pytest.fixture
def connection():
    return socket.socket()

def test_leak(connection):
    gc.disable()
    cycle = [connection, forgotten()]
    cycle.append(cycle)
"""
COLLECTING = """
import gc

def test_collect():
    gc.collect()
"""


def test_a_leak_fails_its_own_file_and_the_summary_names_each_leaked_object(tmp_path):
    (tmp_path / "test_a.py").write_text(LEAKING)
    (tmp_path / "test_b.py").write_text(COLLECTING)
    command = [sys.executable, "-m", "pytest", "-vv", "-Werror", "-ptests.leaks", "--disable-plugin-autoload"]
    environ = os.environ | {"PYTHONPATH": str(ROOT)}
    ended = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False, timeout=60)

    summary = ended.stdout.partition("short test summary info")[2]
    assert ended.returncode == 1
    assert "unclosed <socket.socket" in summary
    assert "coroutine 'forgotten' was never awaited" in summary
    assert "ERROR test_a.py::test_leak" in summary
    assert "test_b.py" not in summary
