"""`converge plugins new`. In the soak, tests/packaging/test_new_plugins.py runs the tests and mypy of each package."""

import asyncio
import re
import shutil
import tomllib
from pathlib import Path

import pytest

from converge.application.application import Application
from converge.application.config import load_config
from converge.plugins import KINDS, PluginManager
lazy from tests.cli.conftest import Converge
lazy from tests.core.plugins.conftest import Site

AGENT = """
from converge.core.agent import Agent, AgentState

class MyAgent(Agent):
    def decide(self, messages, tasks):
        self.state = AgentState.OFFLINE
        return []
"""


def install(kind: str, converge: Converge, site: Site) -> str:
    """Create and install a plugin; the first example of its README."""
    assert converge("plugins", "new", kind, "my-own").code == 0
    (folder,) = Path().glob("converge-*")
    ((group, points),) = tomllib.loads((folder / "pyproject.toml").read_text())["project"]["entry-points"].items()
    shutil.copytree(folder / "src", site.folder, dirs_exist_ok=True)
    site.install(folder.name, f"[{group}]\nmy-own = {points['my-own']}", {"brief": AGENT})
    return re.split(r"```\w*\n", (folder / "README.md").read_text("utf-8"))[1]


@pytest.mark.quick_cases("tool", "feature")
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "command"])
def test_a_new_plugin_runs_as_its_readme_says(kind: str, converge: Converge, site: Site) -> None:
    example = install(kind, converge, site).replace("agents:", "brief:")
    Path("converge.toml").write_text(f'{example}\n[[agents]]\nname = "last"\nclass = "brief:MyAgent"')
    assert asyncio.run(Application(load_config("converge.toml", ["run.until=last"]), plugins=PluginManager()).run())


def test_a_new_command_runs_as_its_readme_says(converge: Converge, site: Site) -> None:
    assert converge(*install("command", converge, site).split()[1:]).out == "Hi, Ann!\n"


@pytest.mark.parametrize(
    ("kind", "name", "reason"),
    [
        *(
            ("tool", name, "lowercase letters")
            for name in ("", "../up", "Big", "1st", "a-", "a\n", 'a"', "é", "a" * 41)
        ),
        ("store", "sqlite", "already installed"),
        ("command", "run", "already installed"),
        ("feature", "polls", "already installed"),
        ("feature", "log", "already has a table [log]"),
        ("store", "versioned", "already has a class VersionedStore"),
        ("shop", "mine", "'transport', 'store'"),
    ],
)
def test_a_name_that_would_not_work_is_rejected(converge: Converge, kind: str, name: str, reason: str) -> None:
    done = converge("plugins", "new", kind, name)
    assert done.code != 0
    assert reason in done.err
    assert [*Path().iterdir()] == []


def test_a_second_run_overwrites_nothing(converge: Converge) -> None:
    assert "cd converge-tool-mine" in converge("plugins", "new", "tool", "mine").out
    readme = Path("converge-tool-mine/README.md")
    readme.write_text("edited")
    assert "converge-tool-mine already exists" in converge("plugins", "new", "tool", "mine").err
    assert readme.read_text() == "edited"
    assert [*Path().iterdir()] == [readme.parent]
