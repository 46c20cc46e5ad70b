"""examples/support serves 20 customers, with handoffs and approvals, while its worker is killed or replaced."""

import json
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
from converge.coordination.task_manager import TaskManager
from converge.core.task import TaskState
from converge.extensions.storage.sqlite import SQLiteStore
from tests.dashboard.browser import wait_until

LOGGED_MODEL = """
import asyncio, os

async def logged(messages):
    with open("calls", "a") as file:
        print([message.content for message in messages], file=file)
    while messages[-1].content == '"paid"' and not os.path.exists("open"):
        await asyncio.sleep(0.05)
    return billing(messages)

billing_model = ScriptedProvider(logged)
"""


class Shop:
    """A copy of the example, in which billing's last reply about a refund waits for the file `open`."""

    def __init__(self, folder, store):
        self.folder, self.approvals, self.tasks = folder, Approvals(store), TaskManager(store)
        self.started = []

    def start(self, *arguments, **options):
        with (self.folder / "out").open("a") as out:
            self.started.append(subprocess.Popen([sys.executable, *arguments], cwd=self.folder, stdout=out, **options))
        return self.started[-1]

    def work(self):
        return self.start("-m", "converge.cli", "run", "support.py")

    def count(self, file, text):
        return (self.folder / file).read_text().count(text)

    def approve(self, count):
        for request in self.approvals.waiting()[:count]:
            self.approvals.approve(request.id, by="carol")


@pytest.fixture
def shop(tmp_path):
    example = Path(__file__).parents[2] / "examples/support"
    folder = shutil.copytree(example, tmp_path / "shop", ignore=shutil.ignore_patterns("support.db*", ".converge"))
    (folder / "support_model.py").write_text((folder / "support_model.py").read_text() + LOGGED_MODEL)
    with SQLiteStore(folder / "support.db") as store:
        shop = Shop(folder, store)
        yield shop
        for process in shop.started:
            process.kill()
            process.wait()
        shop.tasks.close()


@pytest.mark.parametrize(
    ("how", "in_flight"),
    [
        (signal.SIGKILL, 0),
        pytest.param(signal.SIGKILL, 10, marks=pytest.mark.soak),  # waits for their leases
        pytest.param(signal.SIGTERM, 10, marks=pytest.mark.soak),
    ],
)
def test_only_the_calls_in_flight_are_repeated(shop, how, in_flight):
    worker, customers = shop.work(), shop.start("customers.py")
    wait_until(lambda: len(shop.approvals.waiting()) == 20 and not shop.tasks.list_tasks(TaskState.ASSIGNED))
    shop.approve(in_flight)
    wait_until(lambda: shop.count("calls", "\n") == 3 * 20 + in_flight)
    worker.send_signal(how)
    worker.wait()
    (shop.folder / "open").touch()
    shop.approve(5)  # while no worker runs
    shop.work()
    shop.approve(20)
    assert customers.wait(120) == 0
    for number in range(1, 21):
        assert shop.count("out", f"customer {number}: Refund, please. -> Order {number} is refunded.") == 1
        assert shop.count("out", f"refund of order {number}: 19.90") == 1
    assert shop.count("out", "wifi is down. -> Please restart your router.") == 20
    assert (len(shop.approvals.all()), shop.count("calls", "\n")) == (20, 5 * 20 + in_flight)


@pytest.mark.soak
def test_the_web_front_streams_an_answer_to_its_customer_alone(shop):
    def fetch(customer, path, text=None):
        url = f"http://127.0.0.1:{listener.getsockname()[1]}{path}"
        request = Request(url, text and text.encode(), {"Cookie": f"customer={customer}"})
        with build_opener(ProxyHandler({})).open(request, timeout=60) as reply:
            return reply.read().decode()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        shop.work()
        shop.start("-m", "uvicorn", "support_web:web", "--fd", str(listener.fileno()), pass_fds=[listener.fileno()])
        for line in ("My order 7 is broken.", "Which order was it?"):
            task_id = json.loads(fetch("ann", "/ask", line))["id"]
            assert '"end", "text": "Would you like a refund for order 7?"' in fetch("ann", f"/answers/{task_id}")
        with pytest.raises(HTTPError, match="404") as refused:
            fetch("bob", f"/answers/{task_id}")
        refused.value.close()
