"""A throwaway NATS server, for the tests and the benchmarks."""

import os
import shutil
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Self

MISSING = "nats-server not found; run `apt-get install nats-server`, or `brew install nats-server`"


def find_program() -> str | None:
    """Return the path of nats-server. Debian puts it where only root's PATH looks."""
    return shutil.which("nats-server", path=f"{os.environ.get('PATH', '')}{os.pathsep}/usr/sbin")


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return int(free.getsockname()[1])


class LocalNats:
    """A server on a free port of the loopback interface, with these lines in its configuration file.

    Its data is in a temporary folder. Leaving the `with` block stops it and removes the folder.
    """

    def __init__(self, settings: str = "", *, jetstream: bool = True) -> None:
        program = find_program()
        if program is None:
            raise RuntimeError(MISSING)
        self.port = free_port()
        self.url = f"nats://127.0.0.1:{self.port}"
        self._settings = settings
        self._command = [program, "-a", "127.0.0.1", "-p", str(self.port), "-c", "nats.conf", "-l", "log"]
        if jetstream:
            self._command += ["--jetstream", "--store_dir", "data"]
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self.folder = Path(tempfile.mkdtemp(prefix="converge-nats-"))
        (self.folder / "nats.conf").write_text(f"{self._settings}\ndebug: false\n")
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_error: object) -> None:
        self.crash()
        shutil.rmtree(self.folder)

    def start(self) -> None:
        """Start the server, and return once it takes connections."""
        self._process = subprocess.Popen(self._command, cwd=self.folder)
        deadline = time.monotonic() + 30
        while self._process.poll() is None and time.monotonic() < deadline:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", self.port)) == 0:
                    return
            time.sleep(0.01)
        raise RuntimeError("nats-server did not start")

    def crash(self) -> None:
        """Kill the server, and keep its data."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
