"""`make check` fails when a distribution uses a private member of another that is not listed."""

import subprocess
import sys

import pytest

from tests.packaging.conftest import ROOT
from tests.packaging.test_private_imports import write

CORE = """
class Agent:
    _trait = False

    def __init__(self, *, _option=None):
        self._state = {}
"""
CROSSINGS = {
    "an attribute": "agent._state",
    "getattr": "getattr(agent, '_state', None)",
    "a keyword": "Agent(_option=1)",
    "an override": "class Mine(Agent):\n    _trait = True",
    "an inherited attribute": "class Mine(Agent):\n    def read(self): return self._state",
    "a name that both define": "class Mine:\n    def copy(self, agent): self._state = agent._state",
    "behind a protocol": "class Seen(Protocol):\n    _option: int\nagent._option",
}


def check(root, source, shared=(), outsiders=(), by_chance=()):
    write(root, "core", [CORE])
    write(root, "mine", [source])
    (root / "scripts").mkdir(exist_ok=True)
    tables = f"[shared]\ngroup = {[*shared]}\n[alike_by_chance]\nconverge-mine = {[*by_chance]}"
    (root / "scripts/shared_members.toml").write_text(f"use_only_public_names = {[*outsiders]}\n{tables}")
    command = [sys.executable, ROOT / "scripts/check_shared_members.py", root]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == bool(done.stderr)
    return done.stderr


@pytest.mark.parametrize("source", CROSSINGS.values(), ids=CROSSINGS)
def test_a_new_crossing_fails(tmp_path, source):
    assert "is private to another distribution" in check(tmp_path, source)


def test_own_members_and_listed_ones_pass(tmp_path):
    assert not check(tmp_path, "class Mine:\n    def __init__(self): self._state = self._own = row._asdict()")
    assert not check(tmp_path, "agent._state", shared=["_state"])
    assert not check(tmp_path, "library._state", by_chance=["_state"])


def test_a_plugin_that_uses_only_public_names_may_not_use_a_listed_member(tmp_path):
    assert "_state is private" in check(tmp_path, "agent._state", shared=["_state"], outsiders=["converge-mine"])


def test_an_entry_that_nobody_uses_fails(tmp_path):
    assert "nobody uses the entry _state;" in check(tmp_path, "", shared=["_state"])
    assert "nobody uses the entry _state of converge-mine;" in check(tmp_path, "", by_chance=["_state"])
