"""A program becomes a configuration: its functions are the agents."""

import os
import runpy
import subprocess
import sys
from unittest.mock import patch
lazy from collections.abc import Iterator
lazy from pathlib import Path

import pytest

from converge.app import App
from converge.application import find_config
from converge.application._plugins import ConfiguredPlugins
from converge.application._program import load_target
from converge.plugins import PluginError
from converge.runtime.errors import ConfigError

PROGRAM = """
from converge.app import App, Worker

app = App()

@app.task
def add(a: int, b: int) -> int: ...

@app.agent
async def clerk(question: str) -> str: ...

class Reviewer(Worker):
    def __init__(self, identity, language):
        super().__init__(identity)

critic = app.add("reviewer", Reviewer, "German")
"""


@pytest.fixture(autouse=True)
def _forget_imports() -> Iterator[None]:
    modules, path = {*sys.modules}, [*sys.path]
    with patch.dict(os.environ):
        yield
    sys.path[:] = path
    for name in {*sys.modules} - modules:
        if name.startswith(("shop", "empty", "tasks")):
            del sys.modules[name]


@pytest.mark.quick
def test_each_process_has_a_worker_of_each_function_and_one_has_the_agent(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    (tmp_path / "converge.toml").write_text(
        '[store]\nuse = "sqlite"\n[run]\nprocesses = 3\nuntil = "lead"\n'
        '[[agents]]\nuse = "lead"\noptions = "own"\n[own]\nx = 1'
    )
    config = load_target(str(tmp_path / "shop.py"))
    assert [(agent.name, agent.count) for agent in config.agents] == [("add", 3), ("clerk", 1), ("reviewer", 3)]
    assert (config.store, config.run.until) == ({"use": "sqlite"}, None)
    assert ConfiguredPlugins(config).transport_table() == {"use": "store"}
    assert config.notes == [
        "not started, because only `converge run converge.toml` starts these [[agents]]: lead",
        "converge.toml [run] until is not applied: lead is not part of this app",
    ]
    assert config.state == tmp_path / ".converge" / "shop"
    ConfiguredPlugins(config).check()


@pytest.mark.parametrize(
    ("name", "text", "error"),
    [
        ("empty.py", "from converge.app import App\napp = App()\n", "empty.py: it has no App with functions; write"),
        ("broken.py", "import nothing_like_it", "broken.py: importing 'broken' failed: No module named"),
        ("careless.py", "import os\n\n\nos.environ['NO_KEY']", "KeyError: 'NO_KEY' ({folder}/careless.py, line 4)"),
        ("first-steps.py", PROGRAM, "first-steps.py: other processes import it by its name; use letters, digits and"),
        ("json.py", PROGRAM, "json.py: there is another module of this name"),
    ],
)
def test_what_cannot_run_is_refused_with_what_to_do(tmp_path: Path, name: str, text: str, error: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(ConfigError) as raised:
        load_target(str(tmp_path / name))
    assert error.replace("{folder}/", os.path.relpath(tmp_path) + os.sep) in str(raised.value)


def test_an_app_follows_the_retention_beside_it(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("from converge.app import App\napp = App()")
    (tmp_path / "converge.toml").write_text("retention.completed_tasks_sec = 5")
    app: App = runpy.run_path(str(tmp_path / "shop.py"))["app"]

    @app.agent
    async def kept_sec() -> float:
        retention = app._client.caller.require_agent().context.node._retention
        assert retention is not None
        return retention.completed_tasks_sec

    assert app.run(kept_sec.ask()) == 5


async def test_an_app_that_only_submits_leaves_the_retention_of_the_store_alone(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(f"from converge.app import App\napp = App(r'sqlite:{tmp_path}/live.db')")
    (tmp_path / "converge.toml").write_text("retention.completed_tasks_sec = 5")
    async with runpy.run_path(str(tmp_path / "shop.py"))["app"] as app:
        assert app.tasks.store.list("retention:") == []


MORE = """
import os
from converge.app import Member
from shop.tasks import app

def hide(function):
    return lambda: function()

@hide
@app.task
def pid() -> int:
    return os.getpid()

app.add("voter", Member)
"""
MAIN = """
import os, shop.more
if __name__ == "__main__":
    print(app.run(app.agents["pid"].submit()) != os.getpid())
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/tasks.py").write_text(PROGRAM + MAIN)
    (tmp_path / "shop/more.py").write_text(MORE)
    configure(tmp_path, "")
    monkeypatch.chdir(tmp_path)
    return tmp_path


def configure(project, text):
    (project / "converge.toml").write_text(f'store = {{ use = "sqlite", path = "s.db" }}\n{text}')


def give_app(project, arguments):
    (project / "shop/tasks.py").write_text(PROGRAM.replace("App()", f"App({arguments})"))


@pytest.mark.parametrize("target", ["shop/tasks.py", "shop.tasks", "shop.tasks:app", "shop/tasks.py:app"])
def test_a_package_runs_all_that_was_registered_with_the_settings_of_the_project(project, target):
    configure(project, '[[agents]]\nfunction = "shop.more:pid"\ncount = 5')
    config = load_target(target, ["run.processes=2"])
    assert {each.name: each.count for each in config.agents} == {
        "add": 2,
        "clerk": 1,
        "reviewer": 2,
        "pid": 5,
        "voter": 1,
    }
    assert (config.folder, config.state, config.notes) == (project, project / ".converge/shop.tasks", [])


def test_a_package_without_an_init_file_runs_all_that_was_registered(project):
    (project / "shop/__init__.py").unlink()
    assert {each.name for each in load_target("shop/tasks.py").agents} == {"add", "clerk", "reviewer", "pid", "voter"}


@pytest.mark.soak
def test_a_script_runs_a_wrapped_function_of_another_module_in_a_process(project):
    done = subprocess.run([sys.executable, "-m", "shop.tasks"], capture_output=True, text=True, check=False, timeout=60)
    assert (done.stdout, done.stderr) == ("True\n", "")
    assert (project / "s.db").exists()


def test_a_config_file_clones_no_voter_and_names_what_it_leaves_out(project):
    configure(project, 'agents = [{ function = "shop.tasks:add" }, { function = "shop.more:voter" }]')
    config = load_target("converge.toml", ["run.processes=2"])
    assert {each.name: each.count for each in config.agents} == {"add": 2, "voter": 1}
    assert config.notes == ["not started, because converge.toml has no [[agents]] entry for them: clerk, reviewer, pid"]


@pytest.mark.soak_except("shop.tasks-app", "shop.tasks-variable", "converge.toml-own", "converge.toml-flag")
@pytest.mark.parametrize(
    ("own", "variable", "settings", "path"),
    [
        (None, "", [], "s.db"),
        (None, "sqlite:variable.db", [], "variable.db"),
        ("sqlite:own.db", "sqlite:variable.db", [], "own.db"),
        ("sqlite:own.db", "", ['store={ use = "sqlite", path = "flag.db" }'], "flag.db"),
    ],
    ids=["app", "variable", "own", "flag"],
)
@pytest.mark.parametrize("target", ["shop.tasks", "converge.toml"])
def test_a_run_and_its_app_use_the_same_store(project, target, own, variable, settings, path):
    configure(project, 'agents = [{ function = "shop.tasks:add" }]')
    give_app(project, repr(own))
    os.environ["CONVERGE_STORE"] = variable
    config = load_target(target, settings)
    assert config.folder / config.store["path"] == project / path
    assert any("App(store=…)" in note for note in config.notes) == (own is not None)
    sys.modules["shop.tasks"].app.tasks.store.close()
    assert [each.name for each in project.glob("*.db") if each.name != f"{path}.lock.db"] == [path]


def test_code_cannot_silently_replace_a_setting_of_the_file(project):
    configure(project, 'run.executor = { use = "standard", tool_allowlist = [] }')
    give_app(project, 'executor="standard"')
    with pytest.raises(ConfigError, match=r"\[run\] executor: the app sets this differently"):
        load_target("shop.tasks")


def test_the_search_for_the_config_ends_at_the_project_and_skips_public_folders(project, caplog):
    assert find_config(project / "shop") == project / "converge.toml"
    project.chmod(0o777)
    assert find_config(project / "shop") is None
    assert "every user can write to its folder" in caplog.text
    project.chmod(0o700)
    (project / "shop/pyproject.toml").touch()
    assert find_config(project / "shop") is None


@pytest.mark.parametrize(
    ("arguments", "code", "toml", "place"),
    [
        ("", "app.pool('new', governance='nope')", "", "shop.py, app.pool('new') governance"),
        ("", "app.pool('listed', trust='nope')", "", "shop.py, app.pool('listed') trust"),
        ("", "app.pool('listed', trust_threshold='x')", "", "shop.py, app.pool('listed') trust_threshold"),
        ("", "app.pool('listed', trust='default')", "admission = 'nope'", "converge.toml [[pools]] 0 admission"),
        ("transport='nope'", "", "", "shop.py, App(transport=…)"),
        ("executor='nope'", "", "", "shop.py, App(executor=…)"),
        ("hooks=['nope']", "", "[plugins]\nhooks = ['log']", "shop.py, App(hooks=…)"),
        ("hooks=['log']", "", "[plugins]\nhooks = ['nope']", "converge.toml [plugins] hooks 0"),
        ("", "app.add('a', 'nope')", "", "shop.py, agent a"),
    ],
)
def test_a_wrong_setting_is_reported_where_it_was_given(tmp_path, arguments, code, toml, place):
    (tmp_path / "shop.py").write_text(PROGRAM.replace("App()", f"App({arguments})") + code)
    (tmp_path / "converge.toml").write_text(f"[[pools]]\nid = 'listed'\ntopics = []\n{toml}")
    with pytest.raises((ConfigError, PluginError)) as raised:
        ConfiguredPlugins(load_target(str(tmp_path / "shop.py"))).check()
    assert str(raised.value).startswith(f"{place}: ")
