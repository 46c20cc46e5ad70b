"""A folder with a copy of the shop, and the processes that run in it."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

PATIENCE_SEC = 120
CONFIG = """
[outbox]
url = "sqlite:{outbox}"

[run]
grace_sec = 0  # a stop interrupts the held calls at once

[run.task_processes]
count = {processes}
"""


class Machine:
    """All its processes write to one log."""

    def __init__(self, folder, environment, *, outbox, processes):
        self.name = folder.name
        self.worker = None
        self._folder = folder
        self._environment = environment | {"MATRIX_MACHINE": self.name}
        self._log = folder / "log"
        self._processes = []
        shutil.copytree(Path(__file__).with_name("shop"), folder / "shop", ignore=shutil.ignore_patterns("__pycache__"))
        (folder / "converge.toml").write_text(CONFIG.format(outbox=outbox, processes=processes), "utf-8")
        self._log.touch()

    def start(self, *arguments, **options):
        """Start Python in a process group of its own."""
        with self._log.open("a") as log:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self._folder,
                env=self._environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
                **options,
            )
        self._processes.append(process)
        return process

    def run(self, *arguments, check=True):
        """Run Python, and return the `CompletedProcess`. With `check`, it must succeed."""
        command = [sys.executable, *arguments]
        done = subprocess.run(
            command, cwd=self._folder, env=self._environment, capture_output=True, text=True, timeout=PATIENCE_SEC
        )
        if check:
            assert done.returncode == 0, f"{arguments} has failed on {self.name}:\n{done.stdout}{done.stderr}"
        return done

    def converge(self, *arguments, check=False):
        return self.run("-m", "converge.cli", *arguments, check=check)

    def start_worker(self, *options):
        self.worker = self.start("-m", "converge.cli", "run", "shop.program", *options)

    def end_worker(self, how):
        """SIGKILL hits all processes of the run, as when the machine dies. Other signals go to the main process."""
        worker, self.worker = self.worker, None
        send = os.killpg if how == signal.SIGKILL else os.kill
        send(worker.pid, how)
        worker.wait(PATIENCE_SEC)

    def require_live_worker(self):
        has_ended = self.worker is not None and self.worker.poll() is not None
        assert not has_ended, f"the worker of {self.name} has ended by itself:\n{self.log()[-4000:]}"

    def log(self):
        return self._log.read_text("utf-8", errors="replace")

    def close(self):
        for process in self._processes:
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            process.wait()
