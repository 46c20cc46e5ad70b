import os
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest
from local_postgres import LocalPostgres


@pytest.fixture(scope="module")
def postgres():
    with LocalPostgres() as server:
        yield server


@pytest.fixture(params=["sqlite", "postgres"])
def store_name(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:{tmp_path / 'tasks.db'}"
    return f"{request.getfixturevalue('postgres').url}?schema=s{os.urandom(6).hex()}"


class Programs(ExitStack):
    """Python modules that run in `folder` until the test ends. Their output goes to `log`."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.log, self.environ = folder, folder / "log", dict(os.environ)

    def start(self, *command, **options):
        with self.log.open("a") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", *command], cwd=self.folder, env=self.environ, stdout=log, stderr=log, **options
            )
        self.callback(self.stop, process)
        return process

    def gunicorn(self, *arguments):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            descriptor = listener.fileno()
            # Its gevent worker resets a new connection if the process stalls for `--keep-alive`, by default 2 s.
            options = f"--bind=fd://{descriptor}", "--graceful-timeout=5", "--keep-alive=30", "--no-control-socket"
            self.start("gunicorn", *options, *arguments, pass_fds=[descriptor])
            return f"http://127.0.0.1:{listener.getsockname()[1]}"

    def stop(self, process):
        process.terminate()
        try:
            process.wait(30)
        finally:
            process.kill()


@pytest.fixture
def programs(tmp_path):
    with Programs(tmp_path) as programs:
        yield programs
    sys.stdout.write(programs.log.read_text())
