"""The programs of the last release's manual and examples run on the present code, or the changelog has their step."""

import re
import subprocess
import sys

import pytest

from scripts.add_release import export
from tests.releases.recorded import PREVIOUS_RELEASE, ROOT
from tests.workers import worker_count

pytestmark = pytest.mark.soak

PAGE = "tests/docs/test_examples.py::test_a_reader_gets_what_the_page_shows"
DEPLOYMENT = "tests/docs/test_deploy_files.py::test_the_commands_pass_their_probes_and_serve_a_chat"
SUPPORT = "tests/examples/test_support_page.py"
BROKEN = {
    f"{DEPLOYMENT}[read_compose]": "if `DESK_MODEL` was missing",
    f"{DEPLOYMENT}[read_kubernetes]": "if `DESK_MODEL` was missing",
    f"{PAGE}[docs/conversations.md]": "also has the field `updated_at`",
    f"{PAGE}[docs/recipes/page-context.md]": "also has the field `updated_at`",
    f"{PAGE}[docs/reference/a2a-agents.md]": "An A2A caller who answers a `receive`",
    f"{SUPPORT}::test_a_refused_file_says_why_and_gives_the_text_back": "relies on the status 415 or 413",
    f"{SUPPORT}::test_an_edit_ends_a_handoff_and_undoes_no_cancellation": "are `<details>` elements",
}
"""The test of each program that fails now, and words of the step in the changelog that explains it."""

PROGRAMS = (
    "tests/docs",
    "tests/examples",
    "tests/agent_contract/test_guide.py",
    "tests/core/testing/test_write_a_store_page.py",
    "tests/core/testing/test_write_a_transport_page.py",
    "tests/guests/test_example.py",
    "tests/llm/providers/test_page.py",
    "tests/web/test_recipes.py",
)
"""The tests with which the release ran its pages and examples."""

PROOFREADING = ("advice", "front_door", "guarantees", "metrics", "pages", "pasting", "reference")
"""The files in tests/docs that check a text, and run no program."""


def export_without_source(release, tree):
    export(release, tree)
    for module in tree.glob("converge-*/src/**/*.py"):  # the pages of the skill stay
        module.unlink()
    (tree / "tests/conftest.py").unlink()  # it imports private names, and only tunes the whole suite


def failures_of(tree, *arguments):
    """Run pytest in `tree`, and return the ids of the tests that fail. Its output goes into this test's report."""
    command = [sys.executable, "-m", "pytest", "-q", "-rfEs", "--tb=short", "--continue-on-collection-errors"]
    done = subprocess.run([*command, *arguments], cwd=tree, stdout=subprocess.PIPE, text=True, check=False)
    sys.stdout.write(done.stdout)
    summary = done.stdout.rpartition(" short test summary info ")[2]
    failures = set(re.findall(r"(?m)^(?:FAILED|ERROR) (tests/.+?)(?: - .*)?$", summary))
    assert done.returncode == (pytest.ExitCode.TESTS_FAILED if failures else pytest.ExitCode.OK)
    return failures


def test_the_changelog_has_a_step_for_each_broken_program():
    newest_section = (ROOT / "CHANGELOG.md").read_text("utf-8").split("\n## ")[1]
    assert [words for words in BROKEN.values() if words not in newest_section] == []


@pytest.mark.timeout(3600)
def test_only_the_listed_programs_of_the_last_manual_fail(tmp_path):
    export_without_source(PREVIOUS_RELEASE, tmp_path)
    ignored = [f"--ignore=tests/docs/test_{name}.py" for name in PROOFREADING]
    failures = failures_of(tmp_path, f"--numprocesses={worker_count()}", *ignored, *PROGRAMS)
    # A test may time out on a busy machine, and nobody can repair it in the history. So it gets a second run, alone.
    if unexplained := failures - BROKEN.keys():
        failures = (failures - unexplained) | failures_of(tmp_path, *sorted(unexplained))
    assert failures == BROKEN.keys()
