"""The page on the platform names every kind of plugin, and its six plugins run and pass their contracts."""

import re
import subprocess
import sys

import pytest

from converge.plugins import KINDS
from converge.plugins._hooks import hook_name
from converge.plugins._installed import GROUPS
from tests.docs.following import follow
from tests.docs.reader import ROOT, blocks_of, environment

PAGE = ROOT / "docs/platform.md"
SIX_KINDS = ("store", "transport", "executor", "governance", "tool", "llm_provider")


@pytest.mark.quick
def test_each_kind_has_a_row_with_its_group():
    rows = re.findall(r"(?m)^\|.*", PAGE.read_text())
    for kind in KINDS:
        (row,) = [row for row in rows if f"`{GROUPS[kind]}`" in row]
        assert f"`{hook_name(kind) if kind in SIX_KINDS else kind}`" in row


@pytest.mark.timeout(600)
def test_the_plugins_run_by_name_and_pass_their_contracts(tmp_path):
    follow(blocks_of(PAGE), tmp_path)

    # The contracts take longer than a page's commands may.
    command = [sys.executable, "-m", "pytest", "-q", "-rp", "test_acme.py"]
    variables = environment(tmp_path) | {"PYTHONPATH": str(tmp_path / "site")}
    done = subprocess.run(command, cwd=tmp_path / "project", env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
    contracts = set(re.findall(r"(?m)^PASSED test_acme.py::(\w+)", done.stdout))
    assert len(contracts) == len(SIX_KINDS)
