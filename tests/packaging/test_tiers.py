"""The two tiers share the tests, the workers fit the machine, and the parts of the soak are independent."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import workers

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[2]
SOAK_PARTS = ["soak-model", "soak-alone", "soak-thorough", "soak-releases", "soak-lowest"]


@pytest.fixture
def quick_tests(request):
    """The ids of all tests of the quick tier. To collect them again would take many seconds."""
    config = request.config
    is_whole_suite = config.args_source is pytest.Config.ArgsSource.TESTPATHS
    is_filtered = config.getoption("keyword") or config.getoption("markexpr")
    if not is_whole_suite or is_filtered or config.getoption("tier") != "quick":
        pytest.skip("it needs all of `make test`")
    return [test.nodeid for test in request.session.items]


def test_the_quick_tier_has_a_test_of_each_distribution(quick_tests):
    distributions = {file.parent.name.removeprefix("converge-") for file in ROOT.glob("converge-*/pyproject.toml")}
    folders = {folder for test in quick_tests for folder in Path(test.partition("::")[0]).parent.parts}
    assert {name.replace("-", "_") for name in distributions} - folders == set()


def test_the_quick_tier_has_the_example_of_the_readme_with_its_kill(quick_tests):
    assert "kill -9" in (ROOT / "README.md").read_text("utf-8")
    assert "tests/docs/test_examples.py::test_a_reader_gets_what_the_page_shows[README.md]" in quick_tests


# Without a cache, since `make test-failed` would take their errors for those of this run.
COLLECT = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider"]


def collected(paths, *options):
    """Return the ids of the tests that pytest selects. The ids and `paths` are relative to `tests`."""
    command = [*COLLECT, *options, *(f"tests/{path}" for path in paths)]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return {line.removeprefix("tests/") for line in lines if "::" in line}


def collect_source(source, folder, *options, target=""):
    """Let pytest collect a file with this source, with the markers of this repository, and return the ended process."""
    (folder / "test_sample.py").write_text(f"import pytest\n{source}")
    command = [*COLLECT, "-c", "pyproject.toml", "-p", "tests.markers"]
    command += [*options, f"{folder}/{target}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


MARKED_CASES = """
@pytest.mark.quick_cases("1", "4")
@pytest.mark.soak_except("1", "2", "4")
@pytest.mark.parametrize("number", [1, 2, 3, pytest.param(4, marks=pytest.mark.slow)])
def test_product(number): ...

class Contract:
    def test_cheap(self): ...
    def test_usual(self): ...
    def test_costly(self): ...

@pytest.mark.quick_cases("test_cheap")
@pytest.mark.soak_cases("test_costly")
class TestPlugin(Contract): ...
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "tests"),
    [
        ("--tier=quick", ["test_product[1]", "test_cheap"]),
        ("--tier=slow", ["test_product[2]", "test_product[4]", "test_usual"]),
        ("-msoak", ["test_product[3]", "test_costly"]),
    ],
)
def test_a_case_is_in_the_slowest_tier_that_its_markers_name(option, tests, tmp_path):
    lines = collect_source(MARKED_CASES, tmp_path, option).stdout.splitlines()
    assert [line.rpartition("::")[2] for line in lines if "::" in line] == tests


@pytest.mark.slow
def test_a_case_that_is_chosen_by_its_id_keeps_its_tier(tmp_path):
    done = collect_source(MARKED_CASES, tmp_path, "-msoak", target="test_sample.py::test_product[3]")
    assert done.returncode == pytest.ExitCode.OK


@pytest.mark.slow
def test_a_marker_that_names_no_case_is_an_error(tmp_path):
    done = collect_source(MARKED_CASES.replace('"2"', '"two"'), tmp_path)
    assert done.returncode == pytest.ExitCode.INTERRUPTED
    assert "soak_except of test_product names no such case: ['two']" in done.stdout


@pytest.mark.slow
def test_the_quick_tier_does_not_import_a_file_without_quick_tests(tmp_path):
    done = collect_source("raise ImportError", tmp_path, "--tier=quick")
    assert done.returncode == pytest.ExitCode.NO_TESTS_COLLECTED


@pytest.mark.slow
def test_each_test_outside_the_soak_is_in_exactly_one_tier():
    # A folder with quick, slow and mixed files, a file with each kind of marker, and one with a quick case.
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
