"""`[retention]`: a run deletes what ended longer ago than its configuration says."""

import asyncio
lazy from pathlib import Path

import pytest

from converge.application.application import Application
from converge.application.config import load_config
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from converge.runtime import _services
from converge.runtime.errors import ConfigError
from tests.core.runtime.conftest import until

pytestmark = pytest.mark.quick

CONFIG = """
[store]
use = "sqlite"
path = "state.db"
[retention]
cancelled_tasks_sec = 0
failed_tasks_sec = inf
"""


async def test_a_run_forgets_tasks_as_its_configuration_says(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_services, "_SWEEP_INTERVAL_SEC", 0.02)
    (tmp_path / "converge.toml").write_text(f'{CONFIG}\n[[agents]]\nclass = "converge.core.agent:Agent"\n')
    with SQLiteStore(tmp_path / "state.db") as store:
        tasks = TaskManager(store)
        tasks.submit_many([Task(id="cancelled"), Task(id="failed")])
        tasks.cancel_task("cancelled")
        tasks.fail_task("failed", "no reason")
        stop = asyncio.Event()
        running = asyncio.create_task(Application(load_config(tmp_path / "converge.toml")).run(stop=stop))
        await until(lambda: running.done() or tasks.get_task("cancelled") is None)
        stop.set()
        assert await running is False
        assert tasks.get_task("failed") is not None


async def test_a_short_run_saves_its_times_and_one_without_the_table_leaves_them(tmp_path: Path) -> None:
    for config in (CONFIG, CONFIG.partition("[retention]")[0]):
        (tmp_path / "converge.toml").write_text(f'{config}\n[[agents]]\nclass = "converge.core.agent:Agent"\n')
        stop = asyncio.Event()
        await Application(load_config(tmp_path / "converge.toml")).run(lambda _: stop.set(), stop)  # noqa: B023  # awaited here
        with SQLiteStore(tmp_path / "state.db") as store:
            times = store.get("retention:times")
        assert isinstance(times, dict)
        assert times["failed_tasks_sec"] == float("inf")


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("failed_tasks_sec = -1", "failed_tasks_sec is -1.0; give seconds from 0 up, or inf to keep everything"),
        ("failed_task_sec = 1", "failed_task_sec is not an option"),
        ('failed_tasks_sec = "30d"', "failed_tasks_sec expected float, got the str '30d'"),
    ],
)
def test_a_wrong_time_is_an_error_with_its_place(tmp_path: Path, line: str, error: str) -> None:
    (tmp_path / "converge.toml").write_text(f"[retention]\n{line}")
    with pytest.raises(ConfigError) as raised:
        load_config(tmp_path / "converge.toml")
    assert str(raised.value).startswith("converge.toml [retention]: ")
    assert error in str(raised.value)


async def test_a_start_tells_the_times_only_at_the_level_debug(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "converge.toml").write_text('[[agents]]\nclass = "converge.core.agent:Agent"\n')
    stop = asyncio.Event()
    with caplog.at_level("DEBUG", "converge.coordination.retention"):
        await Application(load_config(tmp_path / "converge.toml")).run(lambda _: stop.set(), stop)
    (told,) = (record for record in caplog.records if record.getMessage().startswith("retention keeps"))
    assert told.levelname == "DEBUG"
    assert "retention keeps completed tasks, cancelled tasks, approvals for 7 days;" in told.getMessage()
