"""A program becomes a configuration: its functions are the agents."""

from __future__ import annotations

import os
import runpy
import sys
from typing import TYPE_CHECKING

import pytest

from converge.app import App
from converge.app._programs import agents_of
from converge.application._plugins import ConfiguredPlugins
from converge.application.config import load_config
from converge.runtime.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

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
    yield
    sys.path[:] = path
    for name in {*sys.modules} - modules:
        del sys.modules[name]


def test_each_process_has_a_worker_of_each_function_and_one_has_the_agent(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    (tmp_path / "converge.toml").write_text(
        '[store]\nuse = "sqlite"\n[run]\nprocesses = 3\nuntil = "lead"\n[[agents]]\nuse = "other"\n[own]\nx = 1'
    )
    config = load_config(tmp_path / "shop.py", [agents_of(tmp_path / "shop.py")], {})
    assert [(agent.kind, agent.driver, agent.count) for agent in config.agents] == [
        ("function", "shop:add", 3),
        ("function", "shop:clerk", 1),
        ("function", "shop:critic", 3),
    ]
    assert (config.store, config.transport, config.run.until) == ({"use": "sqlite"}, {"use": "store"}, None)
    assert config.state == tmp_path / ".converge" / "shop"
    ConfiguredPlugins(config).check()


@pytest.mark.parametrize(
    ("name", "text", "error"),
    [
        ("empty.py", "from converge.app import App\napp = App()\n", "empty.py: it has no App with functions; write"),
        ("broken.py", "import nothing_like_it", "broken.py: importing it failed: ModuleNotFoundError: No module named"),
        ("careless.py", "import os\n\n\nos.environ['NO_KEY']", "KeyError: 'NO_KEY' ({folder}/careless.py, line 4)"),
        ("first-steps.py", PROGRAM, "first-steps.py: other processes import it by its name; use letters, digits and"),
        ("nameless.py", PROGRAM.replace("critic = ", ""), "nameless.py: other processes cannot find 'reviewer'; write"),
        ("json.py", PROGRAM, "json.py: there is another module of this name"),
    ],
)
def test_what_cannot_run_is_refused_with_what_to_do(tmp_path: Path, name: str, text: str, error: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(ConfigError) as raised:
        agents_of(tmp_path / name)
    assert error.replace("{folder}", os.path.relpath(tmp_path)) in str(raised.value)


def test_an_app_follows_the_retention_beside_it_and_refuses_rules_that_it_cannot_enforce(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("from converge.app import App\napp = App()")
    (tmp_path / "converge.toml").write_text("retention.completed_tasks_sec = 5")
    app: App = runpy.run_path(str(tmp_path / "shop.py"))["app"]

    @app.agent
    async def kept_sec() -> float:
        retention = app._client.require_agent().context.node._retention
        assert retention is not None
        return retention.completed_tasks_sec

    assert app.run(kept_sec.ask()) == 5
    (tmp_path / "converge.toml").write_text('approvals.needed_for = ["SubmitTask"]')
    with pytest.raises(ConfigError, match=r"\[approvals\]: only `converge run`"):
        app.run(kept_sec.ask())


async def test_an_app_that_only_submits_leaves_the_retention_of_the_store_alone(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(f"from converge.app import App\napp = App('sqlite:{tmp_path}/live.db')")
    (tmp_path / "converge.toml").write_text("retention.completed_tasks_sec = 5")
    async with runpy.run_path(str(tmp_path / "shop.py"))["app"] as app:
        assert app.tasks.store.list("retention:") == []
