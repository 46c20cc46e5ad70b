"""A plain task that sends SIGTERM to its own process, to a program and to a fork. Prints the two exit codes."""

import multiprocessing
import os
import signal
import subprocess
import time

from converge.app import App

app = App()


@app.task
def terminate() -> list[int]:
    os.kill(os.getpid(), signal.SIGTERM)
    program = subprocess.Popen(["/bin/sleep", "60"])
    program.terminate()
    fork = multiprocessing.get_context("fork").Process(target=time.sleep, args=[60])
    fork.start()
    fork.terminate()
    fork.join()
    return [program.wait(), fork.exitcode]


if __name__ == "__main__":
    print(app.run(terminate.submit()))  # noqa: T201  # for the test
