"""`lazy` changes when a module of the program loads, and nothing else."""

import subprocess
import sys

import pytest

APP = """
from converge.app import App

app = App("memory")

@app.task
async def first() -> int:
    return 1
"""
JOBS = """
from shop import app

@app.task
async def {name}() -> int:
    return 2
"""
LIST_FUNCTIONS = """
import sys
from converge.application._user_imports import import_programs
_, [app] = import_programs(sys.argv[1])
print(*sorted(app.agents), "numpy" in sys.modules)
"""
DIGESTS = """
import sys
from converge.extensions.llm._function_digest.digest import function_digest
import checks
before = function_digest(checks.screen)
was_loaded = "numpy" in sys.modules
checks.screen("Hello")
print(before, function_digest(checks.screen), was_loaded)
"""
CHECKS = """
{lazy}import policy.words
{lazy}import xml.dom.minidom
{lazy}from rules import is_bad
lazy import missing_library
lazy from numpy import pi

def screen(text):
    if not text:
        missing_library.complain()
    return is_bad(text), policy.words.BANNED, pi, xml.dom.minidom.parseString
"""


def run(folder, program, *arguments, **files):
    for name, text in files.items():
        file = folder / f"{name.replace('__', '/')}.py"
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)
    command = [sys.executable, "-B", "-c", program, *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=60, check=False)
    return done.stdout.split() or done.stderr


@pytest.mark.parametrize("target", ["main.py", "main:app"])
def test_a_run_finds_the_app_and_all_its_functions_and_loads_no_library(tmp_path, target):
    main = "lazy import numpy\nlazy from shop import app\nlazy from jobs import second\nlazy from reports import draw"
    jobs = JOBS.format(name="second") + "lazy import more_jobs"
    files = {"main": main, "shop": APP, "jobs": jobs, "more_jobs": JOBS.format(name="third")}

    found = run(tmp_path, LIST_FUNCTIONS, target, **files, reports="import missing_library")

    assert found == ["first", "second", "third", "False"]


def test_a_lazy_app_that_cannot_be_imported_says_why(tmp_path):
    said = run(tmp_path, LIST_FUNCTIONS, "main.py", main="lazy from shop import app", shop="import missing_library")

    assert "missing_library" in said.splitlines()[-1]


def test_a_digest_follows_the_programs_modules_and_is_the_same_after_first_use(tmp_path):
    def digests(lazy="lazy ", bad="password", banned="spam"):
        rules = f"def is_bad(text):\n    return {bad!r} in text"
        (tmp_path / "policy").mkdir(exist_ok=True)
        (tmp_path / "policy" / "__init__.py").touch()
        return run(
            tmp_path, DIGESTS, checks=CHECKS.format(lazy=lazy), rules=rules, policy__words=f"BANNED = {banned!r}"
        )

    before, after, was_library_loaded = digests()

    assert (after, was_library_loaded) == (before, "False")
    assert digests(lazy="")[0] == before
    assert len({before, digests(bad="refund")[0], digests(banned="scam")[0], "None"}) == 4


def test_a_tools_process_runs_the_start_hooks_of_a_lazy_app(tmp_path):
    shop = APP + "\n@app.on_process_start\ndef connect():\n    print('connected')"
    tools = 'from converge.app import tool\nlazy from shop import app\n@tool\ndef count() -> int:\n    "Count."'
    program = "from converge.runtime._tools.reference import prepare_tool\nimport tools\nprepare_tool(tools.count)"

    assert run(tmp_path, program, shop=shop, tools=tools) == ["connected"]
