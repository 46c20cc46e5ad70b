"""The records of remote tasks belong to an agent's name, whichever of its keys has written them."""

import runpy

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.sqlite import SQLiteStore
from tests.integrations.a2a.remote_agent import serving, until

PROGRAM = """
from converge.app import App

app = App(STORE)
far = app.pool("team").add(app.add("far", "a2a", url=URL))
"""


@pytest.fixture
def store(tmp_path):
    with SQLiteStore(tmp_path / "s.db") as opened:
        yield opened


async def test_a_new_key_cancels_only_what_is_left_behind(tmp_path, store):
    def load(folder):
        (file := tmp_path / folder / "program.py").parent.mkdir()
        file.write_text(PROGRAM)
        return runpy.run_path(str(file), {"STORE": store, "URL": remote.url})

    tasks = TaskManager(store)
    async with serving() as remote:
        async with (old := load("a"))["app"].workers():
            await (done := old["far"].submit("echo"))
        tasks.cancel_task(dropped := tasks.submit(Task(objective="echo")))
        for task_id, name in [(done.id, "far"), (dropped, "far-1")]:  # as after a kill before the sweep
            store.put(f"a2a-sent:{task_id}", {"turn": 0, "agent": name, "url": remote.url, "task_id": "remote"})
        async with load("b")["app"].workers():
            await until(lambda: not store.list("a2a-sent:"))
        assert remote.count("CancelTask") == 1
