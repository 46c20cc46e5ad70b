"""examples/support serves 50 customers through its web front while its worker is killed or replaced."""

import json
import re
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from converge.coordination.approvals import Approvals
from converge.extensions.storage.sqlite import SQLiteStore
from tests.dashboard.browser import wait_until

LOGGED_MODEL = """
import asyncio, os

async def logged(messages):
    with open("calls", "a") as file:
        print([message.content for message in messages], file=file)
    while messages[-1].content == '"paid"' and not os.path.exists("open"):
        await asyncio.sleep(0.05)
    return reply(messages)

model = ScriptedProvider(logged)
"""


@pytest.mark.soak
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM])
def test_only_the_calls_in_flight_are_repeated(tmp_path, how):
    example = Path(__file__).parents[2] / "examples/support"
    folder = shutil.copytree(example, tmp_path / "desk", ignore=shutil.ignore_patterns("support.db*", ".converge"))
    (folder / "support_model.py").write_text((folder / "support_model.py").read_text() + LOGGED_MODEL)
    started, opener = [], build_opener(ProxyHandler({}))

    def start(*arguments, **options):
        with (folder / "out").open("a") as out:
            started.append(subprocess.Popen([sys.executable, "-m", *arguments], cwd=folder, stdout=out, **options))
        return started[-1]

    def fetch(customer, path, text=None):
        url = f"http://127.0.0.1:{listener.getsockname()[1]}{path}"
        with opener.open(Request(url, text and text.encode(), {"Cookie": f"customer={customer}"}), timeout=60) as reply:
            return reply.read().decode()

    def calls():
        return (folder / "calls").read_text().splitlines()

    with socket.create_server(("127.0.0.1", 0)) as listener, SQLiteStore(folder / "support.db") as store:
        try:
            worker, approvals = start("converge.cli", "run", "support.py"), Approvals(store)
            start("uvicorn", "support_web:web", "--fd", str(listener.fileno()), pass_fds=[listener.fileno()])
            ids = {n: json.loads(fetch(n, "/ask", f"Refund order {n}."))["id"] for n in range(7000, 7050)}
            wait_until(lambda: len(approvals.waiting()) == 50)
            for request in approvals.waiting()[:25]:
                approvals.approve(request.id, by="carol")
            wait_until(lambda: len(calls()) == 175)
            worker.send_signal(how)
            worker.wait()
            (folder / "open").touch()
            start("converge.cli", "run", "support.py")
            for request in approvals.waiting():
                approvals.approve(request.id, by="carol")
            for n, task_id in ids.items():
                assert f'"end", "text": "Order {n} is refunded."' in fetch(n, f"/answers/{task_id}")
            refunds = (folder / "out").read_text().count("refund of order")
            assert (refunds, len(approvals.all()), len(calls())) == (50, 50, 225)
            later = json.loads(fetch(7000, "/ask", "Which order was it?"))["id"]
            assert "for order 7000?" in fetch(7000, f"/answers/{later}")
            assert {len({*re.findall(r"70\d\d", call)}) for call in calls()} == {1}
            with pytest.raises(HTTPError, match="404") as refused:
                fetch(7001, f"/answers/{later}")
            refused.value.close()
        finally:
            for process in started:
                process.kill()
                process.wait()
