"""Two releases on one store, as real processes. Each has a folder of its own, as on two machines."""

import os
import signal
import subprocess
from pathlib import Path

PROGRAM = Path(__file__).with_name("side_by_side_program.py")
PATIENCE_SEC = 90  # the tasks and seats of a killed worker move within 30 s
STOPPED_BY_A_SIGNAL = 130


class Side:
    """Runs `jobs.py`, a copy of the program, under the release that `python` has. `name` is "old" or "new"."""

    def __init__(self, name, python, store, shared):
        self.name = name
        self.python = python
        self.folder = shared / name
        self.folder.mkdir()
        self.program = self.folder / "jobs.py"
        self.program.write_text(PROGRAM.read_text("utf-8"), "utf-8")
        self.log = self.folder / "worker.log"
        self.worker = None
        # PYTHONPATH could lead the old release to the present code.
        ignored = ("CONVERGE_", "PYTEST_", "PYTHONPATH")
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
        self._environment |= {"CONVERGE_STORE": store, "SIDE": name, "SHARED_FOLDER": str(shared)}

    def add_to_program(self, source):
        """Give this side code that the other lacks. It runs before the client does."""
        app, guard, client = self.program.read_text("utf-8").partition('if __name__ == "__main__":')
        self.program.write_text(f"{app}{source}\n\n{guard}{client}", "utf-8")

    def run(self, *arguments):
        """Run Python to its end. The result's `stdout` has the errors too."""
        return subprocess.run(
            [self.python, *arguments],
            cwd=self.folder,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=2 * PATIENCE_SEC,
        )

    def converge(self, *arguments):
        return self.run("-m", "converge.cli", *arguments)

    def client(self, *arguments, patience=PATIENCE_SEC):
        """Run the program as a script, which must succeed."""
        done = self.run("jobs.py", str(patience), *arguments)
        assert done.returncode == 0, f"under the {self.name} release:\n{done.stdout}"

    def start_worker(self):
        """Start `converge run`, and wait until it has done a task."""
        # Without a grace period, a stop interrupts the calls that hang.
        command = [self.python, "-m", "converge.cli", "run", "jobs.py", "--set", "run.grace_sec=0"]
        with self.log.open("a") as log:
            self.worker = subprocess.Popen(command, cwd=self.folder, env=self._environment, stdout=log, stderr=log)
        self.client("wait_for_workers", self.name)

    def end_worker(self, how=signal.SIGTERM):
        assert self.worker.poll() is None, f"the {self.name} worker has ended by itself"
        self.worker.send_signal(how)
        expected = -how if how == signal.SIGKILL else STOPPED_BY_A_SIGNAL
        assert self.worker.wait(PATIENCE_SEC) == expected

    def close(self):
        """End the worker, and print its log, which pytest shows if the test has failed."""
        if self.worker is not None:
            self.worker.kill()
            self.worker.wait()
            print(f"The log of the {self.name} worker:\n{self.log.read_text('utf-8')}")  # noqa: T201  # see above
