"""A worker with servers for its users ends: they end too, and the next worker tells the model."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.extensions.storage.sqlite import SQLiteStore
from tests.e2e.conftest import is_alive
from tests.mcp.carts import results_in, told_at
from tests.mcp.conftest import eventually, pids
from tests.mcp.serving import command

DESK = '''
from pathlib import Path

from converge.app import App, tool
from converge.extensions.llm import LLMAgent
from tests.mcp.carts import cart, model


@tool(approval=True)
async def pay(item: str) -> str:
    """Pay for an item."""
    return "paid"


app = App("sqlite:desk.db")
app.add("desk", LLMAgent, model(), tools=[cart(Path.cwd(), per="user"), pay])
'''


@pytest.fixture
async def converge(tmp_path):
    """Starts `converge` with these arguments in a folder that has the app."""
    started = []
    (tmp_path / "desk.py").write_text(DESK)
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}

    async def start(*arguments):
        process = await asyncio.create_subprocess_exec(
            *command(*arguments), cwd=tmp_path, env=environment, stdout=asyncio.subprocess.PIPE
        )
        started.append(process)
        return process

    yield start
    for process in started:
        if process.returncode is None:
            process.kill()
        await process.communicate()


@pytest.mark.guarantee("Users share a local MCP")
async def test_servers_end_with_each_worker_and_the_next_worker_tells_the_model(tmp_path, converge):
    def everything():
        return [*pids(tmp_path), *map(int, (tmp_path / "browsers").read_text().split())]

    async def end_at_approval(worker, how):
        await eventually(approvals.waiting)
        await eventually(lambda: tasks.get_task(task_id).assigned_to is None)  # or a kill would cost a lease
        assert all(map(is_alive, [pids(tmp_path)[-1], everything()[-1]]))
        worker.send_signal(how)
        await worker.wait()
        if how == signal.SIGKILL:
            await eventually(lambda: not any(map(is_alive, everything())))
        assert not any(map(is_alive, everything()))
        approvals.approve(approvals.waiting()[0].id, by="carol")

    calls = "[[add tea, browse, pay tea, fail, browse, pay jam, show, count]]"
    submitting = await converge("submit", "desk", "--store", "sqlite:desk.db", "--user", "ann", "--ask", calls)
    task_id = (await submitting.communicate())[0].decode().split()[-1]
    with SQLiteStore(tmp_path / "desk.db") as store:
        approvals = Approvals(store)
        tasks = TaskManager(store)
        for how in (signal.SIGTERM, signal.SIGKILL):
            await end_at_approval(await converge("run", "desk.py"), how)
        await converge("run", "desk.py")
        results = results_in((await tasks.wait_async(task_id, 60)).result)

    # The last worker has replayed the first notice, and has not called `fail` or `browse` again.
    assert told_at(results) == [3, 6]
    assert "out of stock" in results[3]
    assert len((tmp_path / "browsers").read_text().split()) == 2
