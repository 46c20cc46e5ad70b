"""`converge run` is killed in the middle of a task."""

import asyncio
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task, TaskState
from converge.extensions.storage.sqlite import SQLiteStore

CONFIG = """
store = { use = "sqlite", path = "shop.db" }

[[agents]]
use = "pydantic-ai"
options = { agent = "support:agent" }
"""
SUPPORT = f"""
import os, pathlib, sys
sys.path.append({str(Path(__file__).parent)!r})
from shop import JOB, Shop

log = pathlib.Path(__file__).with_name("log")

def note(text):
    with log.open("a") as file:
        print(text, file=file)

class Logged(Shop):
    async def reply(self, messages, info):
        note("call")
        if log.read_text().count("call") == 3:
            os.kill(os.getpid(), 9)
        return await super().reply(messages, info)

    async def pay(self, amount: int) -> None:
        note("payment")

agent = Logged().agent
"""


@pytest.mark.soak
async def test_a_kill_in_the_third_of_three_calls_gives_four_calls_and_one_payment(tmp_path):
    (tmp_path / "converge.toml").write_text(CONFIG)
    (tmp_path / "support.py").write_text(SUPPORT)
    store = SQLiteStore(tmp_path / "shop.db")
    tasks = TaskManager(store)
    task_id = tasks.submit(Task(objective="Order.", constraints={"claim_ttl_sec": 1, "budget": {"requests": 4}}))
    command = Path(sys.executable).with_name("converge"), "run"
    killed = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, stderr=subprocess.DEVNULL)
    assert await killed.wait() == -signal.SIGKILL
    run = await asyncio.create_subprocess_exec(*command, cwd=tmp_path)
    try:
        while not (task := tasks.get_task(task_id)).state.is_final and run.returncode is None:  # noqa: ASYNC110  # another process
            await asyncio.sleep(0.05)
    finally:
        run.terminate()
        await run.wait()
        tasks.close()
        store.close()
    assert (task.state, task.result) == (TaskState.COMPLETED, "Paid.")
    assert (tmp_path / "log").read_text().split() == ["call", "call", "payment", "call", "call"]
