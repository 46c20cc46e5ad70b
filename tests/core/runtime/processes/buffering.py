"""Tasks that leave their output to the end of their process."""

import atexit
import gzip
import logging
import logging.handlers
import threading
import time
import weakref
from pathlib import Path

from converge.app import App

app = App("memory")
kept = []


def note_at_exit(folder, name):
    atexit.register(Path(folder, name).write_text, "kept")


@app.task
def buffer(folder: str) -> None:
    note_at_exit(folder, "atexit")
    weakref.finalize(app, Path(folder, "finalize").write_text, "kept")
    kept.extend([Path(folder, "file").open("w"), gzip.open(Path(folder, "gzip"), "wt")])  # noqa: SIM115  # the subject
    for file in kept:
        file.write("kept")
    handler = logging.handlers.MemoryHandler(100, target=logging.FileHandler(Path(folder, "log")))
    handler.handle(logging.makeLogRecord({"msg": "kept", "levelno": logging.INFO}))
    kept.append(handler)

    def write_after_main_thread():
        threading.main_thread().join()
        Path(folder, "thread").write_text("kept")

    threading.Thread(target=write_after_main_thread).start()


@app.task
def be_interrupted(folder: str) -> None:
    note_at_exit(folder, "atexit")
    atexit.register(time.sleep, 0.5)
    Path(folder, "begun").touch()
    time.sleep(600)


@app.task
def hang_at_exit(folder: str) -> None:
    note_at_exit(folder, "atexit")
    atexit.register(time.sleep, 600)
    threading.Thread(target=time.sleep, args=[600]).start()


@app.task
def wait_at_exit(folder: str) -> None:
    @atexit.register
    def wait_for_gate():
        while not Path(folder, "gate").exists():
            time.sleep(0.01)
        Path(folder, "atexit").write_text("kept")
