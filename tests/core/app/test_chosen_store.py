"""No task goes to a store that nobody chose."""

import os
import subprocess
import sys

import pytest

JOBS = """
import asyncio, atexit, time
atexit.register(print, "handler")
from converge.app import App

app = App({store})

@app.task
async def add(a: int, b: int) -> int:
    return a + b
"""
CONFIG = '[store]\nuse = "sqlite"\npath = "shop.db"\n'


@pytest.fixture
def python(tmp_path):
    (tmp_path / "pyproject.toml").touch()
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("CONVERGE_")}

    def run(*arguments, store="", folder=".", **variables):
        (tmp_path / "jobs.py").write_text(JOBS.format(store=store))
        (tmp_path / folder).mkdir(exist_ok=True)
        env = inherited | {"PYTHONPATH": str(tmp_path), **variables}
        command = [sys.executable, *arguments]
        return subprocess.run(command, cwd=tmp_path / folder, env=env, capture_output=True, text=True, timeout=50)

    return run


@pytest.mark.parametrize("config", [None, "[run]\ngrace_sec = 1\n"])
def test_a_lost_task_fails_the_program_after_its_handlers_and_files(python, tmp_path, config):
    if config is not None:
        (tmp_path / "converge.toml").write_text(config)
    ran = python("-c", "file = open('report', 'w'); from jobs import *; file.write('80'); add.submit(1, 2)")
    assert (ran.returncode, ran.stdout, (tmp_path / "report").read_text()) == (1, "handler\n", "80")
    assert 'App("memory")' in ran.stderr


@pytest.mark.parametrize(("store", "code"), [("'memory'", "add.submit(1, 2)"), ("", "app.run(add.submit(1, 2))")])
def test_a_program_that_has_chosen_memory_or_loses_nothing_succeeds(python, store, code):
    assert python("-c", f"from jobs import *; {code}", store=store).returncode == 0


STRANDS = """
from jobs import *
from converge.app import NotOpen, _stranded
_stranded._GRACE_SEC = 0
first = add.submit(1, 2)
while not app._client.app_store.stranded.refuses_tasks:
    time.sleep(0.01)
_stranded._GRACE_SEC = 60
try:
    add.submit(3, 4)
except NotOpen:
    print("refused")
print(app.run(first), app.run(add.submit(5, 6)))
"""


def test_submit_raises_while_tasks_are_stranded_and_works_again_once_they_are_done(python):
    ran = python("-c", STRANDS)
    assert (ran.returncode, ran.stdout) == (0, "refused\n3 11\nhandler\n"), ran.stderr


@pytest.mark.parametrize(
    ("config", "variables", "code"),
    [(CONFIG, {}, 1), (CONFIG, {"CONVERGE_STORE": "converge.toml"}, 0), ("", {}, 0)],
    ids=["only the file names it", "the variable names it", "no store"],
)
def test_a_test_does_not_get_the_store_of_the_project_unasked(python, tmp_path, config, variables, code):
    (tmp_path / "converge.toml").write_text(config)
    (tmp_path / "test_add.py").write_text("import jobs\n\ndef test_add():\n    jobs.add.submit(1, 2)\n")
    plugin = ("-p", "converge.testing._pytest_plugin")
    ran = python("-m", "pytest", "-q", *plugin, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", **variables)
    assert ran.returncode == code, ran.stdout
    assert ("set CONVERGE_STORE=memory" in ran.stdout) == bool(code)
    assert (tmp_path / "shop.db").exists() == bool(variables)


@pytest.mark.parametrize(("folder", "code"), [("tests", 1), ("scripts", 0)])
def test_nor_does_a_script_among_the_tests(python, tmp_path, folder, code):
    (tmp_path / "converge.toml").write_text(CONFIG)
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "try_it.py").write_text("from converge.app import App\n\nApp().tasks\n")
    ran = python(f"{folder}/try_it.py")
    assert ran.returncode == code, ran.stderr
    assert ("set CONVERGE_STORE=memory" in ran.stderr) == bool(code)
    assert (tmp_path / "shop.db").exists() != bool(code)


@pytest.mark.parametrize(
    "arguments", [("-c", "from jobs import *; add.submit(1, 2)"), ("-m", "converge.cli", "run", "../jobs.py")]
)
def test_a_start_in_another_folder_begins_no_second_store(python, tmp_path, arguments):
    (tmp_path / "shop.db").touch()
    ran = python(*arguments, store="'sqlite:shop.db'", folder="home")
    assert ran.returncode != 0
    assert "write an absolute path" in ran.stderr
    assert not (tmp_path / "home" / "shop.db").exists()
