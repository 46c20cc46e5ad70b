"""`make check` fails when a distribution uses a private member of another that is not listed, or lacks the pin."""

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
PINNED = "converge-core==1.2.3"
UNPINNED = "converge-core>=1.2,<1.3"
OWNER = "class Plugin:\n    _hook = None"


def add_distribution(root, folder, source, dependencies, name=None):
    write(root, folder, [source])
    manifest = f'[project]\nname = "converge-{name or folder}"\nversion = "1.2.3"\ndependencies = {[*dependencies]}'
    (root / f"converge-{folder}/pyproject.toml").write_text(manifest)


def lines_to_write(problems):
    return [problem.partition(" in `dependencies`")[0] for problem in problems.splitlines()]


def check(root, source, shared=(), outsiders=(), by_chance=(), requires=(UNPINNED,), core=CORE):
    add_distribution(root, "core", core, [])
    add_distribution(root, "mine", source, requires)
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
    assert not check(tmp_path, "agent._state", shared=["_state"], requires=[PINNED])
    assert not check(tmp_path, "library._state", by_chance=["_state"])


def test_a_plugin_that_uses_only_public_names_may_not_use_a_listed_member(tmp_path):
    assert "_state is private" in check(tmp_path, "agent._state", shared=["_state"], outsiders=["converge-mine"])


def test_an_entry_that_nobody_uses_fails(tmp_path):
    assert "nobody uses the entry _state;" in check(tmp_path, "", shared=["_state"])
    assert "nobody uses the entry _state of converge-mine;" in check(tmp_path, "", by_chance=["_state"])


@pytest.mark.parametrize("requires", [[UNPINNED], ["converge-core==1.2.2"], ["converge-core==1.2.*"], []])
def test_the_user_of_a_member_requires_exactly_its_own_version_of_the_owner(tmp_path, requires):
    assert check(tmp_path, "agent._state", shared=["_state"], requires=requires) == (
        'converge-mine/pyproject.toml: write "converge-core==1.2.3" in `dependencies`, '
        "because converge-mine/src/converge/mine/__init__.py:1 uses the private member _state\n"
    )


def test_an_override_needs_the_pin_too(tmp_path):
    assert PINNED in check(tmp_path, CROSSINGS["an override"], shared=["_trait"])


def test_a_plugin_whose_member_core_uses_pins_core(tmp_path):
    problems = check(tmp_path, OWNER, shared=["_hook"], core="plugin._hook")
    assert lines_to_write(problems) == [f'converge-mine/pyproject.toml: write "{PINNED}"']
    assert not check(tmp_path, OWNER, shared=["_hook"], core="plugin._hook", requires=[PINNED])


@pytest.mark.parametrize(("mine", "other"), [("plugin._hook", OWNER), (OWNER, "plugin._hook")])
def test_of_two_plugins_the_one_that_requires_the_other_has_the_pin(tmp_path, mine, other):
    add_distribution(tmp_path, "cli", other, [UNPINNED], name="commands")
    problems = check(tmp_path, mine, shared=["_hook"], requires=[UNPINNED, "converge-commands[all]>=1.2"])
    assert lines_to_write(problems) == ['converge-mine/pyproject.toml: write "converge-commands[all]==1.2.3"']


def test_two_plugins_that_do_not_require_each_other_both_pin_core(tmp_path):
    add_distribution(tmp_path, "other", OWNER, [UNPINNED])
    problems = check(tmp_path, "plugin._hook", shared=["_hook"])
    assert lines_to_write(problems) == [
        f'converge-{name}/pyproject.toml: write "{PINNED}"' for name in ("mine", "other")
    ]


def test_a_third_distribution_with_a_member_of_the_same_name_needs_no_pin(tmp_path):
    add_distribution(tmp_path, "other", "class Other:\n    _state = None", [UNPINNED])
    assert not check(tmp_path, "agent._state", shared=["_state"], requires=[PINNED])


def test_a_pin_that_no_member_needs_fails(tmp_path):
    problems = check(tmp_path, "library._state", by_chance=["_state"], requires=[PINNED, "library==4"])
    assert lines_to_write(problems) == [f'converge-mine/pyproject.toml: write "{UNPINNED}"']
