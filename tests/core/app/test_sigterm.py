"""SIGTERM stores the tasks that were accepted, and then has the effect that it would have had."""

import signal
import subprocess
import sys

import pytest

from converge.coordination.task_manager import TaskManager
from converge.extensions.storage.sqlite import SQLiteStore

pytestmark = [pytest.mark.skipif(sys.platform == "win32", reason="needs SIGTERM"), pytest.mark.real_starts]

HEAD = """
import asyncio, os, signal, time
from converge.app import App
from converge.extensions.storage.sqlite import SQLiteStore
from converge.coordination.task_manager import TaskManager

carry_out = TaskManager.carry_out
TaskManager.carry_out = lambda *args: time.sleep(0.5) or carry_out(*args)  # a busy store
app = App(SQLiteStore("tasks.db"))

@app.task
async def mail(to: str) -> None: ...

def stop():
    signal.raise_signal(signal.SIGTERM)
"""
DEFAULT_ACTION = """
async def main():
    mail.submit("ann")
    stop()
    time.sleep(600)

asyncio.run(main())
"""
HANDLER_SET_LATER = """
async def main():
    await mail.submit("ann").stored()
    signal.signal(signal.SIGTERM, lambda *_: os._exit(7))
    mail.submit("bob")
    stop()

asyncio.run(main())
"""
HANDLER_OF_THE_LOOP = """
async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, os._exit, 7)
    mail.submit("ann")
    stop()
    await asyncio.sleep(600)

asyncio.run(main())
"""
INSIDE_A_LOCK = """
# The signal comes while Converge holds the lock that the write needs.
HOLD = "with writes._lock: signal.raise_signal(signal.SIGTERM)"
scope = {"__name__": "converge.app", "writes": app._client.submitter.writes, "signal": signal}

async def main():
    mail.submit("ann")
    exec(HOLD, scope)
    await asyncio.sleep(600)

asyncio.run(main())
"""
UVICORN = """
import socket, uvicorn

async def web(scope, receive, send):
    mail.submit("ann")
    stop()
    mail.submit("bob")  # while the server finishes its requests
    await send({"type": "http.response.start", "status": 202})
    await send({"type": "http.response.body"})

listener = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(listener.getsockname())
client.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n")
uvicorn.Server(uvicorn.Config(web, lifespan="off")).run([listener])
"""
WORKERS_IN_A_LIFESPAN = """
import socket, uvicorn

@app.task
async def capture() -> None:
    stop()
    await asyncio.sleep(0.5)
    print("captured", flush=True)

async def web(scope, receive, send):
    await receive()
    async with app.workers():
        capture.submit()
        await send({"type": "lifespan.startup.complete"})
        await receive()
    await send({"type": "lifespan.shutdown.complete"})

uvicorn.Server(uvicorn.Config(web, lifespan="on")).run([socket.create_server(("127.0.0.1", 0))])
"""


def test_the_tasks_of_a_web_server_get_the_grace_period_of_its_sigterm(tmp_path):
    command = [sys.executable, "-c", HEAD + WORKERS_IN_A_LIFESPAN]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=50)
    assert ran.stdout == "captured\n", ran.stderr


@pytest.mark.parametrize(
    ("program", "code", "stored"),
    [
        pytest.param(DEFAULT_ACTION, -signal.SIGTERM, ["ann"], id="default action"),
        pytest.param(HANDLER_SET_LATER, 7, ["ann", "bob"], id="handler set later"),
        pytest.param(HANDLER_OF_THE_LOOP, 7, ["ann"], id="handler of the loop"),
        pytest.param(INSIDE_A_LOCK, -signal.SIGTERM, ["ann"], id="inside a lock"),
        pytest.param(UVICORN, -signal.SIGTERM, ["ann", "bob"], id="uvicorn"),
    ],
)
def test_sigterm_stores_what_was_accepted(tmp_path, program, code, stored):
    command = [sys.executable, "-c", HEAD + program]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=50)
    assert ran.returncode == code, ran.stderr
    assert "timed out" not in ran.stderr
    with SQLiteStore(tmp_path / "tasks.db") as store:
        assert sorted(task.inputs["to"] for task in TaskManager(store).list_pending_tasks()) == stored
