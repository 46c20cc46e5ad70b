"""`[run] dashboard`."""

import json
import subprocess
import sys
from contextlib import contextmanager
lazy from collections.abc import Iterator

from converge.application._private import private
from converge.application._program_config import ProgramConfig
from converge.plugins import default_manager
from converge.runtime.errors import ConfigError
lazy from converge.application.config import Config


@contextmanager
def serve_dashboard(config: Config) -> Iterator[None]:
    """Serve the dashboard from a process of its own, so that it takes no time from the agents' event loop.

    The process ends when its standard input closes, so it does not outlive a run that is killed.
    """
    default_manager().find("command", "dashboard")  # its error says what to install
    if config.store["use"] == "memory":
        text = "the dashboard cannot see a store in memory; use one that processes share, such as sqlite:converge.db"
        raise ConfigError(config.place("[run] dashboard"), text)
    if isinstance(config, ProgramConfig) and config.given_store is not None:
        raise ConfigError(config.place("[run] dashboard"), 'it needs the name of the store: App(store="sqlite:…")')
    command = [sys.executable, "-P", "-m", "converge.cli", "dashboard", "--with-run"]
    if isinstance(config.run.dashboard, str):
        command.append(f"--listen={config.run.dashboard}")
    with subprocess.Popen(command, stdin=subprocess.PIPE, text=True, start_new_session=True) as child:  # noqa: S603  # our own command
        assert child.stdin is not None  # it is a pipe
        run = json.dumps([config.file, config.store, config.state], default=str)
        child.stdin.write(run + "\n")  # not as arguments: it may hold a password
        child.stdin.flush()
        with private(child.stdin.fileno()):
            yield
