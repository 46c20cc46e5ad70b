"""`benchmarks/limits.toml` fits the scripts, and only a broken guard or a missing line fails a benchmark."""

import json
import re
import tomllib
from pathlib import Path

import pytest

from benchmarks import _figures
from benchmarks._figures import Figure, Measurement, read_limits, report, summary

ROOT = Path(__file__).parents[2]
SCRIPTS = sorted(path.stem for path in ROOT.glob("benchmarks/[!_]*.py"))
TABLE = """
[shop]
rate = { better = "higher", today = 0.7, guard = 0.5, goal = 0.8 }
cost = { better = "lower", today = 2, guard = 3, goal = 1 }
"""


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """A function that reports one result, and returns the exit code, its line, the JSON and the errors."""
    monkeypatch.setattr(_figures, "LIMITS", tmp_path / "limits.toml")
    _figures.LIMITS.write_text(TABLE)

    def report_one(result):
        code = summary("shop", report("shop", [result]))
        printed = capsys.readouterr()
        line, last_line = printed.out.splitlines()
        return code, line, json.loads(last_line), printed.err

    return report_one


@pytest.mark.parametrize(("name", "ratio"), [("rate", 0.49), ("cost", 3.1), ("cost", float("nan"))])
def test_a_broken_guard_fails_the_run(run, name, ratio):
    code, line, _, errors = run(Figure(name, 0, 0, ratio))
    assert code == 1
    assert line.endswith("WORSE")
    assert name in errors


@pytest.mark.parametrize(("name", "ratio"), [("rate", 0.5), ("cost", 3)])
def test_a_missed_goal_is_only_shown(run, name, ratio):
    code, line, _, _ = run(Figure(name, 0, 0, ratio))
    assert code == 0
    assert line.endswith("goal missed")


def test_a_figure_that_meets_its_goal_has_no_remark(run):
    code, line, _, _ = run(Figure("rate", 9, 10, 0.9))
    assert code == 0
    assert line.split() == ["rate", "9.00", "10.00", "0.9", "≥", "0.5", "≥", "0.8"]


def test_a_figure_without_a_line_fails_the_run_and_says_what_to_add(run):
    code, _, printed, errors = run(Figure("size", 0, 0, 0.0012345))
    assert code == 1
    assert 'add this line to [shop] in limits.toml: "size" = {' in errors
    assert printed["ratios"] == {"size": 0.00123}


def test_a_detail_may_be_named_like_a_parameter(run, capsys):
    assert summary("shop", [], results={"ours": 1}) == 0
    assert json.loads(capsys.readouterr().out)["results"] == {"ours": 1}


def test_a_measurement_needs_no_line(run):
    code, _, printed, _ = run(Measurement("size", 12.345))
    assert code == 0
    assert printed["measurements"] == {"size": 12.3}


def test_the_sections_are_the_scripts():
    assert sorted(tomllib.loads(_figures.LIMITS.read_text(encoding="utf-8"))) == SCRIPTS


@pytest.mark.parametrize("script", SCRIPTS)
def test_each_figure_of_today_is_within_its_guard(script):
    for name, limit in read_limits(script).items():
        assert limit.better in {"higher", "lower"}, name
        assert limit.reaches(limit.today, limit.guard), name


def test_each_benchmark_that_the_source_or_the_docs_name_exists():
    patterns = ("*.md", "docs/**/*.md", "converge-*/README.md", "converge-*/src/**/*.py")
    missing = {
        (str(path.relative_to(ROOT)), name)
        for pattern in patterns
        for path in ROOT.glob(pattern)
        if path.name != "CHANGELOG.md"
        for name in re.findall(r"benchmarks/\w+\.py", path.read_text(encoding="utf-8"))
        if not (ROOT / name).exists()
    }
    assert not missing
