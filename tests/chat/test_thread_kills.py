"""Two web processes and two workers on PostgreSQL, under kills and deletions."""

import os
import random
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from uuid import uuid4

import httpx
from local_postgres import LocalPostgres

from converge.app import App
from tests.chat.threads import message, summary, upload
from tests.dashboard.browser import wait_until

SHOP = """
import asyncio, os, sys
from converge.app import App, tool
from converge.chat import ChatThread, chat_api
from converge.extensions.llm import ScriptedProvider
from tests.chat.threads import login, obey

app = App()

@app.step
async def copy(number: int) -> None:
    thread = ChatThread.current()
    try:
        content = await thread.read("scan.bin")
    except FileNotFoundError:
        return
    await thread.attach(f"copy {number}", content + os.urandom(8))
    await asyncio.sleep(0.5)  # so that kills come after a post, and before its step is stored

@app.workflow
async def report() -> None:
    for number in range(5):
        await copy(number)
        await ChatThread.current().say(f"Part {number}.")

@tool
async def start() -> str:
    "Start the report."
    await report.options(detached=True).submit().stored()
    return "started"

desk = app.add("desk", "llm", model=ScriptedProvider(obey), tools=[start])
web = chat_api(app, desk, user=login, may_delete=True)
"""
POSTS = [text for number in range(5) for text in (f"copy {number}", f"Part {number}.")]


def test_each_post_appears_once_and_nothing_stays_of_a_deleted_chat(tmp_path):
    chance = random.Random(1)
    with ExitStack() as stack:
        address = f"{stack.enter_context(LocalPostgres()).url}?schema=test_{uuid4().hex}"
        environment = os.environ | {"CONVERGE_STORE": address, "PYTHONPATH": str(Path(__file__).parents[2])}
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]

        def start(index):
            """Start one of the two web processes, or of the two workers. Each has its own folder."""
            folder = tmp_path / str(index)
            folder.mkdir(exist_ok=True)
            (folder / "shop.py").write_text(SHOP)
            files = [listeners[index].fileno()] if index < 2 else []
            command = ["uvicorn", "shop:web", "--fd", str(*files)] if files else ["converge.cli", "run", "shop.py"]
            process = subprocess.Popen([sys.executable, "-m", *command], cwd=folder, env=environment, pass_fds=files)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process

        def request(method, user, path, **options):
            """Repeat a request, as a page does, until a web process has answered it."""
            while True:
                url = f"http://127.0.0.1:{chance.choice(listeners).getsockname()[1]}{path}"
                with suppress(httpx.TransportError):
                    return httpx.request(
                        method, url, headers={"x-user": user}, timeout=60, **options
                    ).raise_for_status()

        processes = [*map(start, range(4))]
        users = [f"user{number}" for number in range(8)]
        for user in users:
            first = message("CALL start", upload("scan.bin", f"\0 secret of {user}".encode()))
            request("POST", user, "/chat", json={"id": "t1", "message": first})
        deleted = users[-4:]
        for index, user in zip([2, 0, 3, 1], deleted, strict=True):
            processes[index].kill()
            processes[index].wait()
            processes[index] = start(index)
            request("DELETE", user, "/chat/t1")
            time.sleep(chance.uniform(0, 0.4))

        tasks = App(address).tasks

        def have_ended():
            return all(tasks.get_task(task_id).state.is_final for task_id in tasks.find_ids(""))

        wait_until(have_ended)
        stored = repr([tasks.store.get(key) for key in tasks.store.list("")])
        for user in users:
            shown = [*map(summary, request("GET", user, "/chat/t1").json())]
            if user in deleted:
                assert (shown, request("GET", user, "/chat").json()) == ([], [])
            else:
                assert " + ".join(shown[1:]).split(" + ") == ['"started"', *POSTS]
            # The upload and its five copies. A repeat has replaced the bytes of its first try.
            assert stored.count(f"secret of {user}") == (0 if user in deleted else 6)
