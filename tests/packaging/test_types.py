"""mypy (strict) and pyright (strict) see the types of installed and of editable copies.

The user program says with `assert_type` what each expression is: one that a checker sees as Any or Unknown is an error.
So is a `type: ignore` on a line in which a checker sees no mistake.

The programs of the guides and of `converge init` pass pyright as an editor runs it: in its standard mode.
"""

import functools
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
lazy from collections.abc import Callable

import pytest
from click.testing import CliRunner

from converge.cli.main import cli
from tests.docs.reader import PAGES, ROOT, blocks_of, programs_in
from tests.packaging.conftest import NAMES, clean_environ, copy_distributions
lazy from tests.packaging.conftest import Environment, Environments, Mode

type Checker = Callable[[Environment, Path], list[str]]

CORE, SQLITE = "converge-core", "converge-storage-sqlite"
WHEEL: Mode = "wheel"
EDITABLE: Mode = "editable"
WAYS: dict[str, dict[str, Mode]] = {
    "wheels": dict.fromkeys(NAMES, WHEEL),
    "editable": dict.fromkeys(NAMES, EDITABLE),
    "only core editable": dict.fromkeys(NAMES, WHEEL) | {CORE: EDITABLE},
    "only core a wheel": dict.fromkeys(NAMES, EDITABLE) | {CORE: WHEEL},
}
PROGRAM = Path(__file__).with_name("user_program.py")
NO_GUIDES = ("spec", "docs/spec", "docs/reference", "docs/design", "docs/contributing")
NOT_INSTALLED = re.compile(
    r'Import "(agno|crewai|deepagents|google\.adk|pydantic_ai_harness|smolagents|converge_(feature|tool)_\w+)\b'
)
"""Frameworks that only `make frameworks` installs, and the plugins that a guide creates."""


def mypy(environment: Environment, folder: Path) -> list[str]:
    """The errors of `mypy --strict`."""
    command = [sys.executable, "-m", "mypy", "--strict", "--config-file=", "--no-error-summary", "--no-pretty"]
    command += ["--python-executable", str(environment.python), "--cache-dir", str(folder / "cache"), PROGRAM.name]
    shutil.copy(PROGRAM, folder)
    done = subprocess.run(command, cwd=folder, env=clean_environ(), capture_output=True, text=True, timeout=120)
    assert done.returncode in (0, 1), done.stdout + done.stderr
    assert (done.returncode == 0) == (done.stdout == ""), done.stdout
    return done.stdout.splitlines()


def pyright(environment: Environment, folder: Path) -> list[str]:
    """The errors of pyright in strict mode; a skip with the reason where pyright cannot be run."""
    options = {"typeCheckingMode": "strict", "reportUnnecessaryTypeIgnoreComment": True, "include": [PROGRAM.name]}
    (folder / "pyrightconfig.json").write_text(json.dumps(options))
    shutil.copy(PROGRAM, folder)
    reason = _why_pyright_cannot_run()
    if reason:
        pytest.skip(f"pyright cannot be run here: {reason}")
    done = _run_pyright("--outputjson", "--pythonpath", str(environment.python), "-p", str(folder))
    answer = json.loads(done.stdout)
    assert answer["summary"]["filesAnalyzed"] == 1, done.stdout
    found = answer["generalDiagnostics"]
    return [f"{each['message']} [{each.get('rule')}]" for each in found if each["severity"] == "error"]


def _run_pyright(*arguments: str) -> subprocess.CompletedProcess[str]:
    environ = clean_environ() | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}
    command = [sys.executable, "-m", "pyright", *arguments]
    return subprocess.run(command, env=environ, capture_output=True, text=True, timeout=240)


@functools.cache
def _why_pyright_cannot_run() -> str:
    """Empty when it can; its first run fetches its npm package."""
    try:
        done = _run_pyright("--version")
    except subprocess.TimeoutExpired as error:
        return str(error)
    return "" if done.returncode == 0 else (done.stderr + done.stdout).strip()[-500:] or "it fails without a word"


@pytest.fixture(params=[pytest.param(mypy, id="mypy"), pytest.param(pyright, id="pyright", marks=pytest.mark.soak)])
def checker(request: pytest.FixtureRequest) -> Checker:
    chosen: Checker = request.param
    return chosen


@pytest.mark.soak  # `make check` checks the types, and test_wheels.py the typing markers
@pytest.mark.parametrize("way", ["only core a wheel", *list(WAYS)[:3]])
def test_a_user_program_has_real_types_and_no_errors(
    way: str, checker: Checker, environments: Environments, tmp_path: Path
) -> None:
    assert checker(environments.get(WAYS[way]), tmp_path) == []


@pytest.mark.soak  # test_wheels.py looks for the markers themselves
def test_without_typing_markers_in_wheels_the_checkers_complain(
    checker: Checker, unmarked_wheels: Environment, tmp_path: Path
) -> None:
    assert any("converge.core.message" in error for error in checker(unmarked_wheels, tmp_path))


@pytest.mark.soak
def test_an_editable_leaf_without_its_own_marker_makes_the_checkers_complain(
    checker: Checker, unmarked_editable_leaf: Environment, tmp_path: Path
) -> None:
    errors = checker(unmarked_editable_leaf, tmp_path)
    assert any("converge.extensions.storage.sqlite" in error for error in errors)
    assert not any("converge.core" in error for error in errors)


@pytest.mark.slow
def test_the_programs_of_the_guides_and_of_init_pass_pyright(tmp_path: Path) -> None:
    if reason := _why_pyright_cannot_run():
        pytest.skip(f"pyright cannot be run here: {reason}")
    _save_programs_of_guides(tmp_path)
    for arguments in (["init", str(tmp_path / "init-jobs")], ["init", "--chat", str(tmp_path / "init-chat")]):
        assert CliRunner().invoke(cli, arguments).exit_code == 0
    shutil.copy(PROGRAM, tmp_path)
    (tmp_path / "pyrightconfig.json").write_text("{}")

    answer = json.loads(_run_pyright("--outputjson", "--pythonpath", sys.executable, "-p", str(tmp_path)).stdout)
    assert answer["summary"]["filesAnalyzed"] == len([*tmp_path.rglob("*.py")]) > 100
    problems = [
        f"{found['file']}:{found['range']['start']['line'] + 1}: {found['message']}"
        for found in answer["generalDiagnostics"]
        if not NOT_INSTALLED.match(found["message"])
    ]
    assert not problems, "\n".join(problems)


def _save_programs_of_guides(target: Path) -> None:
    for page in PAGES:
        path = page.relative_to(ROOT)
        if path.parent.as_posix() in NO_GUIDES:
            continue
        is_step = path.parent.name == "tutorial"  # it imports the files of the earlier steps
        folder = target / (path.parent if is_step else path.with_suffix(""))
        for name, program in programs_in(blocks_of(page)).items():
            if "# Wrong: " in program:  # a warning box leaves out what its reader can imagine, such as `payments`
                program = "# pyright: reportUndefinedVariable=false\n" + program
            file = folder / (f"{page.stem}_{name}" if is_step and name.startswith("page_") else name)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(program)


@pytest.fixture(scope="module")
def unmarked_wheels(environments: Environments) -> Environment:
    environment = environments.new("unmarked wheels", WAYS["wheels"])
    _unmark(environment.site_packages / "converge")
    return environment


@pytest.fixture(scope="module")
def unmarked_editable_leaf(environments: Environments, tmp_path_factory: pytest.TempPathFactory) -> Environment:
    sources = copy_distributions(tmp_path_factory.mktemp("unmarked"))
    _unmark(sources / SQLITE)
    return environments.new("unmarked editable", WAYS["editable"], sources=sources)


def _unmark(folder: Path) -> None:
    markers = list(folder.rglob("py.typed"))
    assert markers
    for marker in markers:
        marker.unlink()
