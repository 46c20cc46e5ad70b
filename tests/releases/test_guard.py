"""The guard that runs the tests of earlier releases leaves out only what it may, and reports each difference."""

import textwrap

import pytest

from tests.releases.guard import __main__ as guard
from tests.releases.guard.differences import Difference, compare, read_differences
from tests.releases.guard.suite import Suite
from tests.releases.recorded import FIRST_RELEASE, FOLDER, RELEASES

FILES = {
    "tests/shop/helper.py": "LIMIT = 1\ndef limit():\n    return LIMIT\nUNUSED = 1\n",
    "tests/shop/conftest.py": "import pytest\n@pytest.fixture\ndef price():\n    return 2\n",
    "tests/shop/test_shop.py": """
        from converge.core.task import Task
        from tests.shop.helper import limit
        def test_helper(): assert limit()
        def test_fixture(price): assert price
        def test_product(): assert Task()
        def test_child(): run("-m", "tests.shop.helper")
    """,
}
OLD_TESTS = """
    import pytest
    from converge.core._gone import LIMIT, Base
    from converge.core.task import Task, helper
    class Child(Base): ...
    def test_passes(): assert Task(id="a").id == "a"
    def test_differs(): assert Task(id="a").id == "b"
    def test_loses_a_public_attribute(): Task().colour
    def test_quotes_an_error():
        with pytest.raises(ValueError, match="old words"): int("x")
    def test_expects_another_error():
        with pytest.raises(KeyError, match="x"): int("x")
    def test_calls_it(): helper()
    def test_inherits_it(): Child()
    @pytest.mark.parametrize("size", [LIMIT + 1])
    def test_has_it_as_a_parameter(size): ...
    @pytest.mark.parametrize("size", LIMIT)
    def test_has_it_as_parameters(size): ...
    def test_touches_it(): Task()._gone
    def test_patches_it(monkeypatch): monkeypatch.setattr("converge.core.task._GONE", 1)
    @pytest.mark.soak
    def test_takes_long(): assert False
"""


def suite_of(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(textwrap.dedent(text))
    return Suite(folder)


@pytest.mark.parametrize(
    ("old", "new", "run_again"),
    [
        ("assert limit()", "assert (limit())  # the same", []),
        ("assert limit()", "assert not limit()", ["helper"]),
        ("LIMIT = 1", "LIMIT = 2", ["helper", "child"]),
        ("UNUSED = 1", "UNUSED = 2", ["child"]),
        ("return 2", "return 3", ["fixture"]),
        ("@pytest.fixture", "@pytest.fixture(autouse=True)", ["helper", "fixture", "product", "child"]),
        ("core.task import Task", "core.message import Message as Task", ["product"]),
    ],
)
def test_a_test_runs_again_if_anything_that_it_needs_differs(old, new, run_again, tmp_path):
    seen = set()
    guard.select(suite_of(tmp_path / "later", FILES), seen)
    earlier = suite_of(tmp_path / "earlier", {name: text.replace(old, new) for name, text in FILES.items()})
    assert [test.rpartition("_")[2] for test in guard.select(earlier, seen)[0]] == run_again


def test_a_test_that_reads_the_files_of_its_release_always_runs(tmp_path):
    suite, seen = suite_of(tmp_path, {"tests/test_page.py": "PAGE = __file__\ndef test_page(): PAGE"}), set()
    assert guard.select(suite, seen)[0] == guard.select(suite, seen)[0] == ["tests/test_page.py::test_page"]


@pytest.mark.parametrize(
    ("outcomes", "timing", "expected"),
    [
        ({"f::a[1]": "failed", "f::a[2]": "passed"}, False, ([], [])),
        ({"f::a": "failed", "f::ab": "failed"}, False, (["f::ab"], [])),
        ({"f::a": "passed"}, False, ([], ["f::a"])),
        ({"f::a": "private"}, False, ([], ["f::a"])),
        ({"f::a": "passed"}, True, ([], [])),
        ({"f::a": "skipped"}, False, ([], [])),
        ({"f::ab": "passed"}, False, ([], [])),
    ],
)
def test_the_list_of_differences_must_be_exact(outcomes, timing, expected):
    listed = Difference(kind="break", reason="why", tests=["f::a"], timing=timing)
    reports = {test: (outcome, "") for test, outcome in outcomes.items()}
    assert compare(reports, [listed], ["f::a", "f::ab"]) == expected


def test_a_listed_test_must_exist():
    listed = Difference(kind="break", reason="why", tests=["f::misspelt"], timing=True)
    assert compare({}, [listed], ["f::a"]) == ([], ["f::misspelt"])


@pytest.mark.parametrize("release", RELEASES)
def test_no_test_is_listed_twice(release):
    tests = [test for each in read_differences(FOLDER / release / "differences.toml") for test in each.tests]
    assert len(tests) == len(set(tests))


@pytest.mark.soak
def test_only_the_tests_that_need_a_private_name_are_excused(tmp_path):
    files = {"tests/test_old.py": OLD_TESTS, "tests/test_lost.py": "from converge.core import Lost\ndef test_a(): ..."}
    suite = suite_of(tmp_path, files)
    suite.replace_gone_imports({"converge.core:Lost"})
    outcomes = guard.run_tests(FIRST_RELEASE, tmp_path, guard.select(suite, set())[0], "0")
    assert {test.rpartition("test_")[2]: outcome for test, (outcome, _) in outcomes.items()} == {
        "lost.py": "failed",
        "passes": "passed",
        "differs": "failed",
        "quotes_an_error": "passed",
        "expects_another_error": "failed",
        "loses_a_public_attribute": "failed",
        **dict.fromkeys(["calls_it", "inherits_it", "touches_it", "patches_it"], "private"),
        **dict.fromkeys(["has_it_as_a_parameter", "has_it_as_parameters"], "private"),
    }


@pytest.mark.soak
def test_the_first_failure_of_a_test_that_passes_alone_is_shown(tmp_path, capsys):
    once = """
        from pathlib import Path
        def test_once():
            has_run = Path("mark").exists()
            Path("mark").touch()
            assert has_run, "a process was left"
    """
    tests, _ = guard.select(suite_of(tmp_path, {"tests/test_old.py": once}), set())
    problems = guard.check(FIRST_RELEASE, tmp_path, tests, tests, "0")
    assert not [problem for problem in problems if "test_once" in problem]
    _, _, shown = capsys.readouterr().out.partition("passed only when run alone: tests/test_old.py::test_once")
    assert "AssertionError: a process was left" in shown


@pytest.mark.soak
def test_other_code_than_the_present_is_refused(tmp_path, monkeypatch):
    guard.assert_present_code(tmp_path)
    suite_of(tmp_path, {"site/converge/__init__.py": "", "site/converge/core.py": ""})
    monkeypatch.setattr(guard, "MODULES", ["converge.core"])
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    with pytest.raises(AssertionError, match=r"imports .*site/converge/core\.py"):
        guard.assert_present_code(tmp_path)
