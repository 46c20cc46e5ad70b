"""A rolling deploy under load, from real processes of a release to the present code."""

import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from converge.core._migrations.kinds import FORMAT
from tests.e2e.conftest import wait_for
from tests.releases.recorded import PREVIOUS_RELEASE, RELEASES, format_of, version_of

pytestmark = [pytest.mark.soak, pytest.mark.timeout(600)]

RUN = ("-m", "converge.cli", "run", "takeover_shop.py")
SERVE = ("takeover_shop.py", "4")
TAKEN_OVER_RELEASE = next(
    release for release in sorted(RELEASES, key=version_of, reverse=True) if format_of(release) < FORMAT
)
"""The last release with a lower format. That is the previous one, if the present code has raised the format."""
OLD_FORMAT = format_of(TAKEN_OVER_RELEASE)
REFUSAL = f"has records format {FORMAT}, and this version of converge-core reads formats up to {OLD_FORMAT}"


class Deployment(ExitStack):
    """Processes on one store, by names that begin with "old" or "new"."""

    def __init__(self, folder, address, old_python):
        super().__init__()
        self.folder = folder
        self.address = address
        self.old_python = old_python
        self.processes = {}
        shutil.copy(Path(__file__).with_name("takeover_shop.py"), folder)

    def start(self, who, *arguments):
        python = self.old_python if who.startswith("old") else sys.executable
        settings = {"CONVERGE_STORE": self.address, "WHO": who, "CONVERGE_RUN__STATE": f"state-{who}"}
        log = self.enter_context((self.folder / f"{who}.log").open("w"))
        place = {"cwd": self.folder, "env": os.environ | settings, "start_new_session": True}
        self.processes[who] = self.enter_context(subprocess.Popen([python, *arguments], stderr=log, **place))
        self.callback(self.send, who, signal.SIGKILL)

    def send(self, who, number):
        with suppress(ProcessLookupError):
            os.killpg(self.processes[who].pid, number)

    def log(self, who):
        return (self.folder / f"{who}.log").read_text()

    def lines(self, name):
        file = self.folder / name
        return [line.split()[1:] for line in file.read_text().splitlines()] if file.exists() else []

    def has_worked(self, who):
        return any(worker == who for _, _, worker in self.lines("effects"))

    @contextmanager
    def between_writes(self, lock_file):
        """A process that was frozen with the lock of a local store would stop all others, whatever their release."""
        lock = os.open(self.folder / lock_file, os.O_RDONLY)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield
        finally:
            os.close(lock)


@pytest.fixture
def deployment(release, kind, install, tmp_path, request):
    address = f"file:{tmp_path / 'store'}" if kind == "file" else request.getfixturevalue("address")
    with Deployment(tmp_path, address, install(release)[0]) as started:
        yield started


@pytest.mark.parametrize("release", [TAKEN_OVER_RELEASE])
@pytest.mark.parametrize(("kind", "lock_file"), [("sqlite", "store.db.lock"), ("file", "store"), ("postgres", ".")])
def test_no_old_worker_touches_a_new_task_and_nothing_is_lost_or_repeated(deployment, lock_file):
    deployment.start("old-worker", *RUN)
    deployment.start("old-frozen", *RUN)
    deployment.start("old-web", *SERVE)
    wait_for(lambda: deployment.has_worked("old-worker") and deployment.has_worked("old-frozen"), "both workers", 120)

    # A new web process comes first, and stops no worker.
    deployment.start("new-web", *SERVE)
    wait_for(lambda: ["new-web-10"] in deployment.lines("accepted"), "new orders", 60)
    assert REFUSAL not in deployment.log("old-worker")
    with deployment.between_writes(lock_file):
        deployment.send("old-frozen", signal.SIGSTOP)
        time.sleep(0.2)  # a signal takes a moment

    deployment.start("new-worker", *RUN, "--set", 'http.listen="127.0.0.1:0"')
    wait_for(lambda: "takes the store over" in deployment.log("new-worker"), "the takeover", 60)
    began = time.monotonic()
    url = re.search(r"http://127\.0\.0\.1:\d+", deployment.log("new-worker"))[0]
    health = Counter()
    while not deployment.has_worked("new-worker"):
        assert time.monotonic() - began < 45
        health[httpx.get(f"{url}/health").status_code] += 1
        time.sleep(0.1)
    assert health.keys() == {200}
    assert deployment.processes["old-worker"].poll() == 1

    deployment.send("old-frozen", signal.SIGCONT)
    deployment.start("old-late", *RUN)
    for who in ("old-worker", "old-frozen", "old-late"):
        assert deployment.processes[who].wait(60) == 1
        assert REFUSAL in deployment.log(who)
    (deployment.folder / "closed").touch()
    for who in ("old-web", "new-web"):
        assert deployment.processes[who].wait(180) == 0, deployment.log(who)

    effects = deployment.lines("effects")
    accepted = sorted(order for (order,) in deployment.lines("accepted"))
    assert sorted(order for (order,) in deployment.lines("answered")) == accepted
    new_orders = {order for order in accepted if order.startswith("new")}
    for order, step, worker in effects:
        if worker == "new-worker":
            new_orders.add(order)
        else:
            assert order not in new_orders, f"{worker} has run the step {step} of {order}"
    assert sorted((order, step) for order, step, _ in effects) == [
        (order, step) for order in accepted for step in "abcd"
    ]
    print(f"{len(accepted)} orders; /health passed {health[200]} times")  # noqa: T201  # shown with -s


@pytest.mark.skipif(PREVIOUS_RELEASE == TAKEN_OVER_RELEASE, reason="the previous release has a lower format")
@pytest.mark.parametrize("release", [PREVIOUS_RELEASE])
@pytest.mark.parametrize("kind", ["sqlite", "file", "postgres"])
def test_workers_of_one_format_share_a_store_and_nothing_is_lost_or_repeated(deployment):
    deployment.start("old-worker", *RUN)
    deployment.start("old-web", *SERVE)
    wait_for(lambda: deployment.has_worked("old-worker"), "the old worker", 120)
    deployment.start("new-web", *SERVE)
    deployment.start("new-worker", *RUN)

    def have_both_served_the_other_release():
        served = {(worker, order.partition("-")[0]) for order, _, worker in deployment.lines("effects")}
        return {("old-worker", "new"), ("new-worker", "old")} <= served

    wait_for(have_both_served_the_other_release, "work across releases", 120)
    deployment.send("old-worker", signal.SIGTERM)
    # 130 is the exit code of a clean stop.
    assert deployment.processes["old-worker"].wait(90) == 130, deployment.log("old-worker")
    (deployment.folder / "closed").touch()
    for who in ("old-web", "new-web"):
        assert deployment.processes[who].wait(180) == 0, deployment.log(who)

    accepted = sorted(order for (order,) in deployment.lines("accepted"))
    assert sorted(order for (order,) in deployment.lines("answered")) == accepted
    steps = sorted((order, step) for order, step, _ in deployment.lines("effects"))
    assert steps == [(order, step) for order in accepted for step in "abcd"]
