"""What holds for all tests."""

import gc
import os
import signal
import tempfile
import threading
from functools import cache
from pathlib import Path
lazy from collections.abc import Generator

import pytest
from hypothesis import settings
from hypothesis.internal.conjecture import providers
from xdist.scheduler import LoadFileScheduling
lazy from xdist.remote import Producer

from converge.app._stranded import StrandedTasks
from converge.core._calls.meters import ApprovalTools
from tests.thorough import THOROUGH, examples
from tests.workers import worker_count

# How long an example takes is up to the machine and to what runs beside it: no test is timed.
# The two tiers try the same examples each time, `make soak` new ones.
settings.register_profile("converge", deadline=None, max_examples=examples(100), derandomize=not THOROUGH)
settings.load_profile("converge")
if not THOROUGH:
    # Hypothesis also draws constants from the source of all loaded modules. Parsing them takes seconds in each
    # worker, and the examples would depend on which tests that worker has run before.
    providers.is_local_module_file = lambda _: False

pytest_plugins = ["tests.certificates", "tests.collected", "tests.forks", "tests.leaks", "tests.markers"]
if os.name == "nt":
    pytest_plugins.append("tests.windows")

WORKER = os.environ.get("PYTEST_XDIST_WORKER")
MEMORY = Path("/dev/shm")
SHARED_FOLDERS = ("tests/core/core", "tests/guests", "tests/llm/providers", "tests/packaging", "tests/storage_postgres")
"""Folders whose files share something costly: Hypothesis's table of Unicode, vendors' SDKs, the wheels, a server."""


def has_room(folder: Path) -> bool:
    """Whether `folder` takes what the tests write at once, programs among it."""
    if not hasattr(os, "statvfs") or not os.access(folder, os.W_OK):
        return False
    system = os.statvfs(folder)
    return system.f_bavail * system.f_frsize > 2 * 1024**3 and not system.f_flag & os.ST_NOEXEC


if not THOROUGH and "TMPDIR" not in os.environ and has_room(MEMORY):
    # Stores sync thousands of times, which takes milliseconds on a disk. `make soak` writes to one.
    os.environ["TMPDIR"] = tempfile.tempdir = str(MEMORY)

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # The shell has started the tests in the background. What they start themselves has to hear a Ctrl-C.
    signal.signal(signal.SIGINT, signal.default_int_handler)
if os.name != "nt" and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)  # under nohup: unlike SIG_IGN, a child does not inherit a handler


def pytest_xdist_auto_num_workers() -> int:
    return worker_count()


@cache
def forks_frameworks(file: str) -> bool:
    """Whether a test file needs the fork servers that have the frameworks loaded, which take seconds to start."""
    path = Path(__file__).parents[1] / file
    return not THOROUGH and path.is_file() and b"mark.fork_frameworks" in path.read_bytes()


class ByFile(LoadFileScheduling):  # type: ignore[misc]  # xdist ships no types
    """One process runs all tests of a file, of one of `SHARED_FOLDERS`, or of the files that fork the frameworks."""

    def _split_scope(self, nodeid: str) -> str:
        file: str = super()._split_scope(nodeid)
        if forks_frameworks(file):
            return "frameworks"
        folder = file.rpartition("/")[0]
        return folder if folder in SHARED_FOLDERS else file


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> ByFile:
    return ByFile(config, log)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Each worker starts elsewhere in a folder. In a fresh clone, all would else compile each module at once."""
    report = yield
    if WORKER and isinstance(collector, pytest.Directory):
        start = len(report.result) * int(WORKER.removeprefix("gw")) // int(os.environ["PYTEST_XDIST_WORKER_COUNT"])
        report.result = report.result[start:] + report.result[:start]
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give all workers the same order, with the files that share a process first, as they take longest."""

    def shares_process(item: pytest.Item) -> bool:
        return item.nodeid.startswith(SHARED_FOLDERS) or forks_frameworks(item.nodeid.partition("::")[0])

    if WORKER:
        items.sort(key=lambda item: (not shares_process(item), item.path.parts))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Cancel the reports of tasks that earlier tests have left in a memory store. Each would log an error in 5 s.

    Also forget which tools other tests have marked, or a relay would refuse an unmarked tool of the same name.
    """
    ApprovalTools.names.clear()
    for thread in threading.enumerate():
        if isinstance(thread, threading.Timer) and getattr(thread.function, "__func__", None) is StrandedTasks.report:
            thread.cancel()


@pytest.fixture
def many_open_files():
    """Make each new descriptor too high for `select()`, as in a server with a thousand connections."""
    resource = pytest.importorskip("resource")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 4096), hard))
    descriptors = [os.open(os.devnull, os.O_RDONLY) for _ in range(1100)]
    yield
    for descriptor in descriptors:
        os.close(descriptor)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.fixture
def no_earlier_garbage() -> None:
    """Collect what earlier tests have dropped, while no event loop runs. For tests that count a loop's tasks.

    When an open client of OpenAI's or Anthropic's SDK is collected, it starts a task in whichever loop is running.
    """
    gc.collect()


def pytest_collectstart() -> None:
    gc.disable()


def pytest_collection_finish() -> None:
    """Keep the collector off what all test modules have loaded, half a million objects, each time that it runs."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000)
    gc.enable()
