"""The gateways and guests of a release, as real processes."""

import socket
import subprocess
import time

from tests.releases.deployment import PATIENCE_SEC, STOPPED_BY_A_SIGNAL, Side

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
