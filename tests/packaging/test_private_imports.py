"""`make check` fails when a distribution uses the private parts of another."""

import subprocess
import sys

import pytest

from tests.packaging.conftest import ROOT

pytestmark = pytest.mark.quick

ALLOWED = ["from converge import a", "from . import _own", "import os._other", "a.public, a.__name__"]
PLANTED = [
    "import converge.a._hidden",
    "from converge.a._hidden import name",
    "from converge.a import _name as other",
    "from ..a import _hidden",
    "def late(): import converge.a._hidden",
    "importlib.import_module('converge.a._hidden')",
    "a._hidden.name",
]


def check(root):
    command = [sys.executable, ROOT / "scripts/check_private_imports.py", root]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def write(root, name, lines):
    package = root / f"converge-{name}/src/converge/{name}"
    package.mkdir(parents=True, exist_ok=True)
    (package / "__init__.py").write_text("\n".join(lines))


def test_each_planted_import_fails(tmp_path):
    write(tmp_path, "a", PLANTED)
    write(tmp_path, "b", ALLOWED)
    assert check(tmp_path).returncode == 0
    write(tmp_path, "b", PLANTED + ALLOWED)
    done = check(tmp_path)
    assert done.returncode == 1
    assert sorted(int(line.split(":")[1]) for line in done.stderr.splitlines()) == [*range(1, len(PLANTED) + 1)]


def test_an_empty_folder_does_not_pass(tmp_path):
    assert check(tmp_path).returncode == 1
