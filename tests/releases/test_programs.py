"""The examples and plugins of each release run unchanged on the present code. These tests need the git history.

What the tests of a release already do is left to the folder `guard`, which runs them.
"""

import json
import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.add_release import export
from tests.releases.recorded import FIRST_RELEASE, FOLDER, RELEASES
from tests.releases.snapshot import read_snapshot

pytestmark = pytest.mark.soak
every_release = pytest.mark.parametrize("release", RELEASES)
LATER_RELEASES = [release for release in RELEASES if release != FIRST_RELEASE]
later_releases = pytest.mark.parametrize("release", LATER_RELEASES)
CONVERGE = ("-m", "converge.cli")
PYTEST = ("-m", "pytest", "-q", "-W", "default::DeprecationWarning")
PIP = ("-m", "pip", "install", "--no-deps", "--no-build-isolation", "--no-index", "--target", "site")
CORPUS = Path(json.__file__).parent


@pytest.fixture
def source(release, tmp_path):
    export(release, tmp_path / "source")
    return tmp_path / "source"


def run(folder, *arguments, python=sys.executable):
    """What Python prints in `folder`, with the packages in its folder `site`. It must succeed."""
    environment = {name: value for name, value in os.environ.items() if not name.endswith("_API_KEY")}
    environment["PYTHONPATH"] = str(folder / "site")
    done = subprocess.run(
        [python, *arguments], cwd=folder, env=environment, capture_output=True, text=True, timeout=240
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def assert_audited(folder):
    assert json.loads((folder / "report.json").read_text())["counts"]["parsed"] == len(list(CORPUS.glob("*.py")))


@every_release
def test_the_audit_writes_its_report(source):
    run(source, *CONVERGE, "run", "examples/audit/converge.toml", "--set", f"audit.path={CORPUS}")
    assert_audited(source)


@later_releases
def test_the_audit_runs_on_two_hosts(source):
    run(source, "examples/cluster/two_hosts.py", CORPUS)
    assert_audited(source)


@every_release
def test_the_research_team_answers_and_does_so_again_after_an_upgrade(release, source, install):
    folder, command = source / "examples/research", (*CONVERGE, "run", "scripted.toml")
    for name, pythons in (("new", [sys.executable]), ("upgraded", [install(release)[0], sys.executable])):
        for python in pythons:
            output = run(folder, *command, "--set", f"store.path={name}.db", python=python)
            assert output == "the answer is in answer.md\n"


@later_releases
@pytest.mark.parametrize("program", ["worker.py", "talk.py"])
def test_a_first_program_prints_what_it_did(release, source, install, program):
    folder = source / "examples/first_steps"
    assert run(folder, program) == run(folder, program, python=install(release)[0])


@every_release
@pytest.mark.parametrize("page", ["write-a-store", "write-a-transport"])
def test_the_plugin_of_a_tutorial_loads_and_passes_its_tests(release, source, page, tmp_path):
    package = runpy.run_path(str(source / "tests/core/testing/page.py"))["Page"](page).install(tmp_path / "package")
    checked = json.loads(run(package, *CONVERGE, "plugins", "check", "--json"))
    assert {plugin["status"] for plugin in checked if plugin["distribution"].startswith("acme")} == {"ok"}
    # The contract gained this test later. It finds a bug that the first tutorial always had, with very long ids.
    selection = "not test_a_recipient_is_never_read_as_a_path_or_a_pattern" if release == FIRST_RELEASE else ""
    run(package, *PYTEST, "-p", "no:asyncio", "-k", selection, "tests")


@pytest.mark.parametrize(
    ("release", "kind"),
    [
        (release, entry.partition("=")[2])
        for release in LATER_RELEASES
        for entry in read_snapshot(FOLDER / release / "api.txt")
        if entry.startswith("flag converge plugins new <1>=")
    ],
)
def test_a_plugin_that_the_release_generated_passes_its_tests(release, kind, install, tmp_path):
    run(tmp_path, *CONVERGE, "plugins", "new", kind, "my-own", python=install(release)[0])
    (package,) = tmp_path.iterdir()
    run(package, *PIP, ".")
    run(package, *PYTEST, "tests")
