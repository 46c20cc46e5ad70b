"""One process of a run, which `supervisor` starts through `start_child`.

It holds one end of a socket pair, the lifeline, to which the parent writes only that a stop has no grace period. When
the parent ends, in whatever way, the lifeline is closed, and this process ends too.
"""

import asyncio
import faulthandler
import json
import logging
import os
import signal
import sys
import threading
from collections.abc import Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final
lazy from collections.abc import AsyncIterator

from attrs import asdict, frozen

from converge.application._private import private
from converge.application._program import is_config_file, load_target
from converge.application._supervisor.garbage import rarer_collections
from converge.application._supervisor.reports import answer_reports
from converge.application.application import Application, check, log_as_configured
from converge.application.config import load_config
from converge.core._process.stop_witness import witnessing_stops
from converge.core._store.format import NewerFormat
from converge.core.errors import ConvergeError
from converge.plugins import PluginError
from converge.runtime._deaths import Deaths, earlier_deaths
from converge.runtime._signals import signal_grace
from converge.runtime.errors import AgentFailed, ConfigError
lazy from converge.application._health import ProcessMonitor
lazy from converge.application._program_config import ProgramConfig
lazy from converge.application.config import Config
lazy from converge.runtime._signals import StopRequest

EXIT_CONFIG: Final = 78
"""The exit code for errors that a restart cannot fix; EX_CONFIG of BSD's sysexits.h."""
EXIT_NEWER_FORMAT: Final = 65
"""The exit code when the store has a format that this version does not read; EX_DATAERR of sysexits.h."""
EXIT_NOT_STARTED: Final = 70
"""The exit code for an error before all agents have started; EX_SOFTWARE of sysexits.h."""
EXIT_TERMINATED: Final = 128 + signal.SIGTERM
"""The exit code after a SIGTERM, as in shells: these agents have not ended by themselves."""
STACK_SIGNAL: Final[int] = getattr(signal, "SIGURG", 0)  # Windows has neither this signal nor these processes
"""Makes the process write the stack of its event loop to the lifeline, even while something blocks it.

This signal is harmless to a process that has no handler for it.
"""

OPTIONS_VARIABLE: Final = "CONVERGE_CHILD"
"""Holds the `ChildOptions`. The address of a store may have a password, and every user can read a command line."""

_ORPHAN_TIMEOUT_SEC = 1.0


@frozen(kw_only=True)
class ChildOptions:
    """What the parent tells a process: which one it is, and the descriptors that it inherits."""

    config: str
    settings: list[str]
    process: int
    lock: int
    reports: int
    lifeline: int
    debug: bool
    output_readers: list[int]
    """The read ends of its output pipes. While it holds them, `print` cannot fail a task when the parent is killed."""
    died_at: Sequence[float] = ()
    last_signal: str | None = None
    """With `died_at`, the `Deaths` of the processes before it."""

    def to_json(self) -> str:
        """Return the options as the value of `OPTIONS_VARIABLE`."""
        return json.dumps(asdict(self))


def main(request: StopRequest) -> int:
    """Run one process's agents. Return 0 if they ended by themselves, or `EXIT_TERMINATED` after SIGTERM."""
    options = ChildOptions(**json.loads(os.environ.pop(OPTIONS_VARIABLE)))
    try:
        with private(options.lock, options.reports, options.lifeline, *options.output_readers):
            config = prepare(options.config, options.settings)
            request.allow_grace(config.run.grace_sec)
            with witnessing_stops(request.is_signalled), rarer_collections():
                asyncio.run(_run(options, config, request))
    except Exception as error:
        if options.debug or not isinstance(error, (ConvergeError, OSError)):
            logging.getLogger(__name__).exception("this process is exiting")
        print(f"Error: {error}", file=sys.stderr)  # noqa: T201  # the parent shows it, and quotes it as the last line
        if isinstance(error, (ConfigError, PluginError)):
            return EXIT_CONFIG
        if isinstance(error, NewerFormat):
            return EXIT_NEWER_FORMAT
        return 1 if isinstance(error, AgentFailed) else EXIT_NOT_STARTED
    return 0 if request.number is None else EXIT_TERMINATED


def prepare(target: str, settings: Sequence[str]) -> ProgramConfig:
    """Load and check a run, and set up its log. Imports the user's modules, which may run an event loop."""
    if is_config_file(target) and Path(target).exists():
        log_as_configured(load_config(target, settings))  # for what those modules log
    config = load_target(target, settings)
    log_as_configured(config)
    check(config)
    return config


async def _run(options: ChildOptions, config: Config, request: StopRequest) -> None:
    stop = asyncio.Event()
    request.set_on_stop(stop)
    no_grace = threading.Event()
    end_with_parent = (options.lifeline, asyncio.get_running_loop(), stop, no_grace)
    threading.Thread(target=_end_with_parent, args=end_with_parent, name="converge-parent", daemon=True).start()

    @asynccontextmanager
    async def watch(monitor: ProcessMonitor) -> AsyncIterator[None]:
        faulthandler.register(STACK_SIGNAL, file=options.lifeline, all_threads=False)
        os.write(options.lifeline, b"\n")  # from here on, it is the agents that end this process
        answering = asyncio.create_task(answer_reports(options.reports, monitor), name="converge-reports")
        try:
            yield
        finally:
            answering.cancel()
            await asyncio.wait({answering})

    earlier_deaths.set(Deaths(options.died_at, options.last_signal))
    application = Application(config, options.process, watch)
    application._grace_sec = lambda: 0.0 if no_grace.is_set() else signal_grace(config.run.grace_sec)
    await application.run(stop=stop)


def _end_with_parent(
    lifeline: int, loop: asyncio.AbstractEventLoop, stop: asyncio.Event, no_grace: threading.Event
) -> None:
    while os.read(lifeline, 1024):
        no_grace.set()
    no_grace.set()
    loop.call_soon_threadsafe(stop.set)
    threading.Event().wait(_ORPHAN_TIMEOUT_SEC)
    os._exit(1)
