"""examples/support serves 20 customers, with handoffs and approvals, while its worker is killed or replaced."""

import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.task import TaskState
from converge.extensions.storage.sqlite import SQLiteStore
from tests.dashboard.browser import wait_until

LOGGED_MODEL = """
import asyncio, os

SECONDS_PER_WORD = 0

async def logged(messages):
    with open("calls", "a") as file:
        print([message.content for message in messages], file=file)
    while messages[-1].content == '"refunded"' and not os.path.exists("open"):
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
    folder = shutil.copytree(example, tmp_path / "shop", ignore=shutil.ignore_patterns("*.db*", ".converge"))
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
