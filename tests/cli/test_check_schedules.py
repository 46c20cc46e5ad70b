"""`converge check` names the stored schedules that new code could not run."""

import json
import subprocess
import sys

import pytest

from tests.cli.test_check import Project, versions

NAMES = ("renamed", "retyped", "extended", "gone", "defaulted", "variadic")
BEFORE = """
from converge.app import App, Worker

app = App()

@app.task
async def renamed(user: str) -> None: ...
@app.task
async def retyped(user: str) -> None: ...
@app.workflow
async def extended(user: str) -> None: ...
@app.task
async def gone(user: str) -> None: ...
@app.task
async def defaulted(user: str) -> None: ...
@app.task
async def variadic(user: str, /, *more: int, **rest: int) -> None: ...

class Desk(Worker):
    async def work(self, task): ...

desk = app.add("desk", Desk)
"""
AFTER = (
    BEFORE.replace("renamed(user", "renamed(user_id")
    .replace("retyped(user: str", "retyped(user: int")
    .replace("extended(user: str", "extended(user: str, language: str")
    .replace("def gone", "def other")
    .replace("defaulted(user: str", "defaulted(user: str, language: str = 'en'")
)
SET = f"""
import before
for name in {(*NAMES, "desk")}:
    getattr(before, name).schedule("ann").set("@daily", "ann")
before.variadic.schedule("bob").set("@daily", "bob", 1, 2, three=3)
before.renamed.schedule("ann").pause()
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("check")
    project = Project(folder, f"sqlite:{folder}/jobs.db")
    (folder / "before.py").write_text(BEFORE)
    (folder / "after.py").write_text(AFTER)
    subprocess.run([sys.executable, "-c", SET], cwd=folder, env=project.env, check=True)
    return project


def test_the_code_that_has_set_them_fits(project):
    done = project("check", "before.py")
    assert (done.returncode, done.stdout) == (0, "0 of 0 open workflows do not fit this code\n")


def test_it_names_each_schedule_whose_function_is_gone_or_rejects_its_arguments_and_writes_nothing(project):
    before = versions(project)
    done = project("check", "after.py")
    _, extended, gone, renamed, retyped, total = done.stdout.splitlines()
    assert extended == "the schedule 'ann' of extended: extended(): missing a required argument: 'language'"
    assert gone == "the schedule 'ann' of gone: this program has no function or agent gone"
    assert "has no parameter 'user'" in renamed
    assert "the argument 'user' does not fit" in retyped
    assert total.startswith("4 stored schedules cannot run with this code")
    assert (done.returncode, versions(project)) == (1, before)


def test_only_leaves_out_the_schedules_of_other_functions(project):
    report = json.loads(project("check", "after.py", "--json", "--only", "renamed", "--only", "desk").stdout)
    assert report["checked"] == 0
    assert [(misfit["name"], misfit["schedule"]) for misfit in report["misfits"]] == [("renamed", "ann")]
