"""What `converge plugins new` writes passes its own CI, with our wheels and the dependencies that it declares."""

import subprocess
import sys

import pytest

from converge.plugins import KINDS
from tests.packaging.conftest import _link_dependencies, clean_environ
lazy from tests.packaging.conftest import Environment, Environments

pytestmark = pytest.mark.soak


@pytest.fixture(scope="module")
def author(environments: Environments) -> Environment:
    names = ("converge-core", "converge-cli", "converge-llm", "converge-storage-sqlite")
    environment = environments.new("author", dict.fromkeys(names, "wheel"), extras="[testing]")
    _link_dependencies(["editables", "hatchling", "mypy"], {""}, environment.site_packages)
    return environment


@pytest.mark.parametrize("kind", KINDS)
def test_a_new_plugin_installs_and_passes_its_tests_and_mypy(author: Environment, kind: str) -> None:
    author.run("converge", "plugins", "new", kind, "my-own")
    folder = author.folder / "empty" / f"converge-{kind.replace('_', '-')}-my-own"
    installed = author.pip("install", "--no-build-isolation", "--editable", f"{folder}[test]")
    assert installed.returncode == 0, installed.stderr
    for command in (
        [str(author.python), "-m", "pytest", "-q", "-W", "error"],
        [str(author.python), "-m", "mypy", f"--cache-dir={author.folder / 'mypy'}"],
        [sys.executable, "-m", "ruff", "check", "--select=B,E,F,I,UP", "--line-length=120"],
    ):
        done = subprocess.run(command, cwd=folder, env=clean_environ(), capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
