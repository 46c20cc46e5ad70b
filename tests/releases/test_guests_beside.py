"""Guests and gateways of the previous release work with the present ones, as real processes."""

import signal
import socket
import subprocess
import sys
import time
from contextlib import closing

import pytest

from tests.releases import test_side_by_side
from tests.releases.deployment import PATIENCE_SEC, STOPPED_BY_A_SIGNAL, Side
from tests.releases.test_side_by_side import beside_the_previous_release, format_of, stored

pytestmark = [*test_side_by_side.pytestmark, beside_the_previous_release, pytest.mark.parametrize("kind", ["sqlite"])]
address = test_side_by_side.address

FARM = """
import asyncio, pathlib
from converge.app import App, GiveUp, emit

app = App("sqlite:{name}.db")

@app.task(concurrency={concurrency})
async def render(scene: str, size: int = 1) -> str:
    if "{name}" == "broken":
        raise GiveUp("no licence")
    pathlib.Path(scene + ".begun").touch()
    while pathlib.Path(scene + ".hold").exists():
        await asyncio.sleep(0.05)
    await emit("done")
    return scene.upper() * size
"""


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE_SEC
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def stop(process):
    assert process.poll() is None, "it has ended by itself"
    process.terminate()
    assert process.wait(PATIENCE_SEC) == STOPPED_BY_A_SIGNAL


class Party(Side):
    """Runs the gateways and guests of one release. All gateways have the same key."""

    def __init__(self, name, python, store, shared):
        super().__init__(name, python, store, shared)
        self.key = "--key", str(shared / "host.pem")
        self._started = {}

    def output_of(self, *arguments):
        done = self.converge(*arguments)
        assert done.returncode == 0, done.stdout
        return done.stdout

    def _start(self, arguments, environment, greeting):
        log = self.folder / f"{arguments[0]}-{len(self._started)}.log"
        command = [self.python, "-m", "converge.cli", "guests", *arguments]
        with log.open("w") as file:
            process = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=file, stderr=file)
        self._started[log] = process
        wait_until(lambda: greeting in log.read_text("utf-8") or process.poll() is not None)
        assert process.poll() is None
        return process

    def serve(self, port):
        return self._start(["serve", "--listen", str(port), *self.key], self._environment, "Serving guests")

    def invite(self, name):
        words = self.output_of("guests", "invite", name, "--does", "render").split()
        return next(word for word in words if "#" in word)

    def join(self, name, invitation, *flags, concurrency=1):
        (self.folder / f"{name}.py").write_text(FARM.format(name=name, concurrency=concurrency), "utf-8")
        environment = {name: value for name, value in self._environment.items() if name != "CONVERGE_STORE"}
        return self._start(["join", f"{name}.py", invitation, *flags], environment, "Joined as")

    def submit(self, scene, *flags, size=1):
        return self.output_of("submit", "render", f'{{"scene": "{scene}", "size": {size}}}', "--id", scene, *flags)

    def hold(self, scene):
        """Submit a task, and wait until a guest of this side has begun it. Return the function that lets it end."""
        hold = self.folder / f"{scene}.hold"
        hold.touch()
        self.submit(scene)
        wait_until(hold.with_suffix(".begun").exists)
        return hold.unlink

    def close(self):
        for log, process in self._started.items():
            process.kill()
            process.wait()
            print(f"{self.name} {log.name}:\n{log.read_text('utf-8')}")  # noqa: T201  # shown if the test has failed


@pytest.fixture
def sides(release, install, address, tmp_path):
    python, _ = install(release)
    with (
        closing(Party("old", python, address, tmp_path)) as old,
        closing(Party("new", sys.executable, address, tmp_path)) as new,
    ):
        yield {"old": old, "new": new}


@pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old")])
@pytest.mark.parametrize("guest", ["old", "new"])
def test_a_guest_works_through_an_upgrade_and_a_rollback_of_its_gateway(sides, address, guest, first, second):
    port = free_port()
    gateway = sides[first].serve(port)
    invitation = sides[first].invite("farm")
    farm = sides[guest].join("farm", invitation)
    # Large enough for pieces, which need --max-bytes.
    assert "A" * 400_000 in sides[first].submit("a", "--wait", size=400_000)
    end = sides[guest].hold("across")
    stop(gateway)
    sides[second].serve(port)
    end()
    assert "ACROSS" in sides[second].submit("across", "--wait")
    assert "B" * 400_000 in sides[second].submit("b", "--wait", size=400_000)
    stop(farm)

    host_id = invitation.partition("#")[2].partition(".")[0]
    own_receipts = [*sides[guest].folder.glob(".converge/guests/receipts/across.*.json")]
    assert len(own_receipts) == 1
    exported = sides[first].folder / "across.json"
    exported.write_text(sides[first].output_of("guests", "receipt", "across", *sides[first].key), "utf-8")
    for side in sides.values():
        assert "ACROSS" in side.output_of("guests", "verify", exported, *own_receipts, "--host", host_id)
        side.output_of("store", "check")
    assert format_of(address) == 3


def test_a_guest_of_the_previous_release_rests_and_that_release_can_use_the_store(sides, address):
    old = sides["old"]
    new = sides["new"]
    new.serve(free_port())
    new.join("farm", new.invite("farm"))
    end = new.hold("first")
    broken = old.join("broken", new.invite("broken"))
    old.submit("second", "--retries", "1")
    wait_until(lambda: stored(address, "guests.rest:"))
    end()
    assert "SECOND" in old.submit("second", "--retries", "1", "--wait")
    stop(broken)

    old.serve(free_port())
    for scene in ("third", "fourth", "fifth"):
        assert scene.upper() in old.submit(scene, "--wait")
    for side in (old, new):
        side.output_of("guests", "list")
        side.output_of("guests", "receipt", "second", *side.key)
        side.output_of("store", "check")
    old.output_of("forget", "second", "--yes")
    assert "no licence" not in repr(stored(address, ""))
    assert [key for key in stored(address, "") if "guest-failures" in key] == []


@pytest.mark.parametrize("gateway", ["old", "new"])
def test_with_grace_a_guest_finishes_its_work_on_sigterm(sides, address, gateway):
    new = sides["new"]
    sides[gateway].serve(free_port())
    invitation = sides[gateway].invite("farm")
    farm = new.join("farm", invitation, "--grace", "10min", concurrency=4)
    end = new.hold("open")
    farm.send_signal(signal.SIGTERM)
    if gateway == "new":
        wait_until(lambda: stored(address, "guests.presence:")["guests.presence:farm"]["capacity"] == {"render": 0})
        new.submit("late")
    end()
    assert farm.wait(PATIENCE_SEC) == STOPPED_BY_A_SIGNAL
    assert "OPEN" in new.submit("open", "--wait")
    assert not (new.folder / "late.begun").exists()

    for scene, flags in {"short": ["--grace", "1s"], "none": []}.items():
        farm = new.join("farm", invitation, *flags)
        end = new.hold(scene)
        stop(farm)
        end()
    new.join("farm", invitation)
    for scene in ("short", "none"):
        assert scene.upper() in new.submit(scene, "--wait")
