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
SOAK_PARTS = ["soak-model", "soak-alone", "soak-thorough", "soak-releases", "soak-lowest", "soak-python314"]


@pytest.mark.parametrize("pattern", [*tiers.SLOW, *tiers.QUICK])
def test_each_pattern_matches_a_file(pattern):
    assert matching(FILES, pattern)


@pytest.mark.parametrize("distribution", sorted(file.parent.name for file in ROOT.glob("converge-*/pyproject.toml")))
def test_the_quick_tier_has_each_distribution(distribution):
    name = distribution.removeprefix("converge-").replace("-", "_")
    own = [file for file in FILES if file.startswith((f"{name}/", f"with_{name}/"))]
    assert not all(map(tiers.is_slow, own))


def test_the_quick_tier_has_the_example_of_the_readme_with_its_kill():
    assert "kill -9" in (ROOT / "README.md").read_text("utf-8")
    assert not tiers.is_slow("docs/test_examples.py")


def collected(*options):
    # A folder with quick and slow files, and a file with each kind of marker.
    paths = ["tests/storage_file", "tests/core/coordination/test_later_release.py"]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options, *paths]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return {line for line in lines if "::" in line}


@pytest.mark.slow
def test_each_test_outside_the_soak_is_in_exactly_one_tier():
    quick = collected("--tier=quick")
    slow = collected("--tier=slow")
    assert quick | slow == collected("-m", "not soak")
    assert quick.isdisjoint(slow)
    assert any("test_later_release" in test for test in quick)
    assert any("test_later_release" in test for test in slow)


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
