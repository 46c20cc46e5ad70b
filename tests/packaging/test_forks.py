"""A forked program sees and does what it would after a real start, except for what is loaded."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.forks import CAN_FORK

pytestmark = pytest.mark.skipif(not CAN_FORK, reason="each program starts anew here")

PROGRAM = """
import atexit, json, os, sys

atexit.register(print, "ended", file=sys.stderr)
seen = {
    "main": [__name__, __file__, __spec__ and __spec__.name],
    "arguments": sys.argv,
    "path": sys.path,
    "folder": os.getcwd(),
    "variable": os.environ["SHOP"],
    "input": sys.stdin.read(),
    "streams": [[stream.line_buffering, stream.write_through, stream.errors] for stream in (sys.stdout, sys.stderr)],
    "descriptors": sorted(os.listdir("/proc/self/fd")),
    "parent": os.getppid(),
    "leads its session": os.getsid(0) == os.getpid(),
    "is forked": "converge.app" in sys.modules,
    "hash": hash("shop"),
}
print(json.dumps(seen))
sys.exit(3)
"""
REAL = {"PYTHONFAULTHANDLER": "1"}  # Python reads it at its start, so no fork will do


def run(folder, arguments, **variables):
    (folder / "shop.py").write_text(PROGRAM)
    environment = os.environ | {"SHOP": "Zoë", "PYTHONPATH": str(folder / "lib")} | variables
    options = {"input": "tea", "capture_output": True, "text": True, "start_new_session": True, "timeout": 60}
    done = subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, check=False, **options)
    return json.loads(done.stdout) | {"code": done.returncode, "errors": done.stderr}


@pytest.mark.parametrize("command", ["shop.py one", "-u shop.py", "-P shop.py", "-m shop one"])
def test_a_fork_stands_for_a_real_start(tmp_path, command):
    forked = run(tmp_path, command.split())
    real = run(tmp_path, command.split(), **REAL)
    assert (forked.pop("is forked"), real.pop("is forked")) == (True, False)
    del forked["hash"], real["hash"]
    assert forked == real


def test_a_restarted_program_has_another_hash_seed(tmp_path):
    assert run(tmp_path, ["shop.py"])["hash"] != run(tmp_path, ["shop.py"])["hash"]


@pytest.mark.real_starts
def test_the_marker_turns_forks_off(tmp_path):
    assert not run(tmp_path, ["shop.py"])["is forked"]


def test_a_fork_can_be_killed_and_waited_for(tmp_path):
    (tmp_path / "shop.py").write_text("input()")
    with subprocess.Popen([sys.executable, "shop.py"], cwd=tmp_path, stdin=subprocess.PIPE) as process:
        process.kill()
        assert process.wait(60) == -signal.SIGKILL
