"""`make check` fails unless the largest import cycle, the hard statements and unclear names are at their ceilings."""

import subprocess
import sys

import pytest

from scripts.hard_statements import hard_statements
from tests.packaging.conftest import ROOT

WITH_LOW_CEILINGS = """
import check_shape
check_shape.MAX_CYCLE_FILES = 2
check_shape.MAX_HARD_STATEMENTS = 1
check_shape.MAX_PARTICIPLE_FUNCTIONS = check_shape.MAX_PARTICIPLE_MODULES = check_shape.MAX_REPEATED_DEFINITIONS = 0
check_shape.main()
"""
AT_THE_CEILINGS = {
    "one/__init__.py": "",
    "one/first.py": "import converge.one.second",
    "one/second.py": "import converge.one.first",
    "one/dense.py": "width, height = 1, 2",
}


def run(*arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=ROOT / "scripts", capture_output=True, text=True, check=False)


def check(checkout, files):
    """What the check prints about these files. Each top folder is a distribution of its own."""
    for name, text in files.items():
        distribution = name.partition("/")[0]
        file = checkout / f"converge-{distribution}/src/converge" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    done = run("-c", WITH_LOW_CEILINGS, checkout)
    assert done.returncode == (1 if done.stderr else 0)
    return done.stderr


def test_figures_at_their_ceilings_pass(tmp_path):
    assert check(tmp_path, AT_THE_CEILINGS) == ""


def test_a_larger_cycle_is_listed_although_a_type_import_and_a_local_one_close_it(tmp_path):
    planted = {
        "one/second.py": "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from converge.two import Thing",
        "two/__init__.py": "def late():\n    from converge.one import first",
    }
    advice, *files = check(tmp_path, AT_THE_CEILINGS | planted).splitlines()
    assert advice.startswith("An import cycle has 3 files, and the ceiling is 2.")
    assert [file.strip() for file in files] == [
        str(tmp_path / "converge-one/src/converge/one/first.py"),
        str(tmp_path / "converge-one/src/converge/one/second.py"),
        str(tmp_path / "converge-two/src/converge/two/__init__.py"),
    ]


def test_a_further_hard_statement_fails_and_can_be_listed(tmp_path):
    said = check(tmp_path, AT_THE_CEILINGS | {"one/new.py": "\nleft, right = 1, 2"})
    assert said.startswith("There are 2 hard statements, and the ceiling is 1.")
    assert "scripts/hard_statements.py FILE" in said
    file = tmp_path / "converge-one/src/converge/one/new.py"
    assert run("hard_statements.py", file).stdout == f"{file}:2: parallel assignment\n"


@pytest.mark.parametrize(
    ("files", "what"),
    [
        ({"one/new.py": "def _ended(): ...\ndef _wait_for_end(): ...\ndef _need(): ..."}, "private functions"),
        ({"one/_running.py": "", "one/_tracing.py": "", "one/running.py": ""}, "private modules"),
        ({"one/new.py": '"""A *lane* is a list."""', "one/other.py": '"""*lanes* are lists."""'}, "repeated"),
    ],
)
def test_a_further_unclear_name_fails(tmp_path, files, what):
    assert check(tmp_path, AT_THE_CEILINGS | files).startswith(f"There are 1 {what}")


def test_a_gain_fails_until_its_ceiling_is_lowered(tmp_path):
    said = check(tmp_path, {"one/__init__.py": ""})
    assert "set MAX_CYCLE_FILES = 0" in said
    assert "set MAX_HARD_STATEMENTS = 0" in said


def test_a_file_whose_imports_are_not_seen_fails(tmp_path):
    said = check(tmp_path, AT_THE_CEILINGS | {"one/folder/hidden.py": "import converge.one.first"})
    assert "hidden.py cannot be checked. Give its folder an __init__.py." in said


def test_an_empty_folder_does_not_pass(tmp_path):
    assert "no distribution found" in check(tmp_path, {})


@pytest.mark.parametrize(
    ("hard", "rule", "plain"),
    [
        ("a(b(c(d(e(f(g()))))))", "too many steps", "a(b(c(d(e(f())))))"),
        ("a, b = 1, 2", "parallel assignment", "a, b = b, a"),
        ("print(a := 1)", "buried walrus", "if a := 1: pass"),
        ("a if b else c if d else e", "nested conditional", "a if b else c"),
        ("[[b for b in a] for a in rows]", "nested comprehension", "[b for a in rows for b in a]"),
        ("total + (a > b)", "comparison as a value", "total + a > b"),
    ],
)
def test_each_rule_tells_a_hard_statement_from_a_plain_one(hard, rule, plain, tmp_path):
    file = tmp_path / "module.py"
    file.write_text(f"{hard}\n{plain}\n")
    assert list(hard_statements([file])) == [f"{file}:1: {rule}"]
