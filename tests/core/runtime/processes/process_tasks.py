"""Plain functions that use, or spoil, the process that they run in."""

import logging
import multiprocessing
import os
import resource
import signal
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import cache
from pathlib import Path

from converge.app import App, emit
from converge.runtime._main_guard import check_main_guard

app = App()
log = logging.getLogger(__name__)
audit = logging.getLogger("process_tasks.audit")
audit.propagate = False
ballast = []
if "AUDIT_FILE" in os.environ:
    audit.addHandler(logging.FileHandler(os.environ["AUDIT_FILE"]))
warm_threads = ThreadPoolExecutor(1)
short_thread = threading.Thread(target=time.sleep, args=(0.05,))
if "pytest" not in sys.modules:
    warm_threads.submit(int).result()
    short_thread.start()


def note(path, text):
    with Path(path).open("a") as file:
        print(text, file=file)


@app.task(timeout=0.3, retries=1, backoff=0)
def overrun(path: str) -> None:
    is_retry = Path(path).exists()
    note(path, "began")
    if not is_retry:
        try:
            time.sleep(600)
        finally:
            emit("too late")
            time.sleep(0.5)
            log.warning("cleaning")
            note(path, "cleaned")


@app.task
def export(path: str, cleanup_sec: float) -> None:
    try:
        note(path, os.getpid())
        time.sleep(600)
    finally:
        time.sleep(cleanup_sec)
        note(path, "cleaned")


@app.task
def talk() -> None:
    log.debug("hidden")
    log.info("%d rows", 3, extra={"table": {"name": "users"}})
    audit.warning("audited")
    with ThreadPoolExecutor(1) as threads:
        threads.submit(log.info, "x" * 10_000).result()
    if (child := os.fork()) == 0:
        log.info("forked")
        os._exit(0)
    os.waitpid(child, 0)
    try:
        {}["key"]
    except KeyError:
        log.exception("last words")
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
async def talk_on_the_loop() -> None:
    log.warning("on the loop")


@app.task
def pid(grow_mb: int = 0) -> int:
    ballast.append(b"x" * (grow_mb << 20))
    return os.getpid()


@app.task
def state(spoil: bool = False, close: bool = False) -> tuple[int, str]:
    sys.stdout.write("")
    found = (
        Path.cwd(),
        os.umask(0o777 if spoil else 0o022),
        signal.alarm(600 if spoil else 0),
        resource.getrlimit(resource.RLIMIT_CPU),
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT] if spoil else []),
        signal.getsignal(signal.SIGPIPE),
        [type(handler) for handler in logging.root.handlers],
    )
    if spoil:
        os.chdir("/")
        resource.setrlimit(resource.RLIMIT_CPU, (500, found[3][1]))
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        logging.basicConfig(force=True)
    if close:
        sys.stdout.close()
    return os.getpid(), repr(found)


@cache
def kept_pool(kind, method):
    context = multiprocessing.get_context(method)
    return context.Pool(1) if kind == "Pool" else ProcessPoolExecutor(1, context)


@app.task
def crunch(kind: str, method: str) -> int:
    if kind == "closed":
        with multiprocessing.get_context(method).Pool(1) as pool:
            assert pool.map(abs, [-1]) == [1]
    else:
        assert [*kept_pool(kind, method).map(abs, [-1])] == [1]
    return os.getpid()


@app.task
def leave_a_process() -> int:
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    child.start()
    return child.pid


@app.task
def pass_the_main_guard_in_threads() -> None:
    short_thread.join()
    time.sleep(0.02)  # until its ident is free
    with ThreadPoolExecutor(1) as threads:
        threads.submit(check_main_guard).result()
    warm_threads.submit(check_main_guard).result()
