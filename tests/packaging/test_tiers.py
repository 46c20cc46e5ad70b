"""The two tiers share the tests, the workers fit the machine, and the parts of the soak are independent."""

import shutil
import subprocess
import sys
from fnmatch import filter as matching
from pathlib import Path

import pytest

from tests import tiers, workers

ROOT = Path(__file__).parents[2]
FILES = [file.relative_to(ROOT / "tests").as_posix() for file in ROOT.glob("tests/**/test_*.py")]
SOAK_PARTS = ["soak-model", "soak-alone", "soak-thorough", "soak-releases", "soak-lowest"]


@pytest.mark.parametrize("pattern", tiers.SLOW)
def test_each_pattern_matches_a_file(pattern):
    assert matching(FILES, pattern)


def test_each_guide_feature_and_distribution_has_a_main_path():
    guides = {page.stem for page in ROOT.glob("docs/*.md") if not page.name.startswith("from-")} - {"index", "concepts"}
    distributions = {file.parent.name.removeprefix("converge-") for file in ROOT.glob("converge-*/pyproject.toml")}
    assert {name for name, tests in tiers.MAIN_PATHS.items() if tests} >= guides | distributions


def is_defined(entry):
    """Return whether the file of `entry` exists, and defines the function or class that `entry` names in it."""
    file, *names = entry.partition("[")[0].split("::")
    if file not in FILES:
        return False
    source = (ROOT / "tests" / file).read_text("utf-8")
    return not names or f"def {names[0]}(" in source or f"class {names[0]}" in source


def test_no_main_path_has_been_renamed_or_removed():
    assert [entry for entry in sorted(tiers.LISTED_TESTS) if not is_defined(entry)] == []


def test_the_quick_tier_has_the_example_of_the_readme_with_its_kill():
    assert "kill -9" in (ROOT / "README.md").read_text("utf-8")
    assert "docs/test_examples.py::test_a_reader_gets_what_the_page_shows[README.md]" in tiers.LISTED_TESTS


def collected(paths, *options):
    """Return the ids of the tests that pytest selects. The ids and `paths` are relative to `tests`."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options, *(f"tests/{path}" for path in paths)]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return {line.removeprefix("tests/") for line in lines if "::" in line}


@pytest.fixture
def tier_by_id(pytestconfig):
    """The tier of each test of the suite. To collect them again would take half a minute."""
    is_whole_suite = pytestconfig.args_source is pytest.Config.ArgsSource.TESTPATHS
    if not is_whole_suite or pytestconfig.getoption("tier") != "slow":
        pytest.skip("it needs `make test-slow`, which collects all tests")
    return pytestconfig.stash[tiers.TIERS]


@pytest.mark.slow
def test_each_thinned_case_exists(tier_by_id):
    assert sorted(tiers.THINNED_CASES - tier_by_id.keys()) == [], "rename or remove these in tests/thinned.txt"


def product_of(test):
    """Return what the cases of one test function have in common, also if several classes of a folder inherit it."""
    file, *_classes, function = test.partition("[")[0].split("::")
    return file.rpartition("/")[0], function


@pytest.mark.slow
def test_each_thinned_test_keeps_a_case_outside_the_soak(tier_by_id):
    kept = {product_of(test) for test, tier in tier_by_id.items() if tier != "soak"}
    assert {product_of(test) for test in tiers.THINNED_CASES} - kept == set()


@pytest.mark.slow
def test_each_main_path_is_in_the_quick_tier(tier_by_id):
    quick = [test for test, tier in tier_by_id.items() if tier == "quick"]
    found = {entry for test in quick for entry in tiers.entries_for(test)}
    assert tiers.LISTED_TESTS - found == set(), "these name no test, or one with the marker `slow` or `soak`"


@pytest.mark.slow
def test_each_test_outside_the_soak_is_in_exactly_one_tier():
    # A folder with quick, slow and partly listed files, a file with each kind of marker, and one with a listed case.
    split_files = ["core/coordination/test_later_release.py", "cli/test_store_copy.py"]
    paths = ["storage_file", *split_files]
    quick = collected(paths, "--tier=quick")
    slow = collected(paths, "--tier=slow")
    assert quick | slow == collected(paths, "-m", "not soak")
    assert quick.isdisjoint(slow)
    for file in ["storage_file/test_file_store.py", *split_files]:
        assert any(test.startswith(file) for test in quick)
        assert any(test.startswith(file) for test in slow)


@pytest.mark.parametrize(("cores", "variable", "count"), [(1, "", 2), (2, "", 3), (64, "", 12), (64, "40", 40)])
def test_the_number_of_workers_follows_the_variable_or_the_usable_cores(cores, variable, count, monkeypatch):
    monkeypatch.setattr(workers, "usable_cpus", lambda: cores)
    monkeypatch.setenv(workers.VARIABLE, variable)
    assert workers.worker_count() == count


def test_a_number_of_workers_that_is_none_is_refused(monkeypatch):
    monkeypatch.setenv(workers.VARIABLE, "many")
    with pytest.raises(pytest.UsageError, match="must be a number of processes, not 'many'"):
        workers.worker_count()


@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
@pytest.mark.parametrize(
    ("part", "started", "error"),
    [
        ("", SOAK_PARTS, "red parts: alone"),
        ("lowest model", ["soak-lowest", "soak-model"], ""),
        ("slow", [], "there is no part slow"),
    ],
)
def test_a_red_part_of_the_soak_stops_no_other(part, started, error, tmp_path, monkeypatch):
    monkeypatch.delenv("MAKEFLAGS", raising=False)  # of the make that runs these tests
    stand_in = tmp_path / "make.sh"
    stand_in.write_text('echo "$1"; test "$1" != soak-alone')
    command = ["make", "--no-print-directory", "soak", f"PART={part}", f"MAKE=sh {stand_in}"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.stdout.split() == started
    assert error in done.stderr
    assert bool(done.returncode) == bool(error)
