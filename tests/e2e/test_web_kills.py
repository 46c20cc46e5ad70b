"""The web example of docs/workers.md, killed under load."""

import json
import os
import re
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest
from local_postgres import LocalPostgres

from converge.application import named_store
from converge.coordination.task_manager import TaskManager

PAGE = Path(__file__).parents[2] / "docs/workers.md"
CLIENTS, IDS_PER_KILL = 16, 200


@pytest.fixture(params=["sqlite", "postgres"])
def store_name(request, tmp_path):
    if request.param == "sqlite":
        yield f"sqlite:{tmp_path / 'tasks.db'}"
    else:
        with LocalPostgres() as server:
            yield server.url


def ids_until_killed(folder, store_name):
    ids, enough = [], threading.Event()

    def load(port):
        with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection, suppress(OSError, HTTPException):
            while True:
                connection.request("GET", "/begin?a=1")
                answer = connection.getresponse()
                assert answer.status == 202
                ids.append(json.load(answer)["id"])
                if len(ids) >= IDS_PER_KILL:
                    enough.set()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        port, descriptor = listener.getsockname()[1], listener.fileno()
        command = [sys.executable, "-m", "uvicorn", "web:web", "--fd", str(descriptor), "--no-access-log"]
        environ = {**os.environ, "CONVERGE_STORE": store_name}
        web = subprocess.Popen(command, cwd=folder, env=environ, pass_fds=[descriptor])
    with web, ThreadPoolExecutor(CLIENTS) as threads:
        try:
            clients = [threads.submit(load, port) for _ in range(CLIENTS)]
            assert enough.wait(60)
        finally:
            web.kill()
    for client in clients:
        client.result()
    return ids


@pytest.mark.soak
def test_every_id_from_a_web_process_that_is_killed_five_times_exists(tmp_path, store_name):
    blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    for name, mark in (("hello.py", "# hello.py"), ("web.py", '"/begin"')):
        (tmp_path / name).write_text(next(block for block in blocks if mark in block))
    ids = [task_id for _ in range(5) for task_id in ids_until_killed(tmp_path, store_name)]
    with named_store(store_name).open(create=False) as store:
        assert [task.id for task in TaskManager(store).get_tasks(ids)] == ids
