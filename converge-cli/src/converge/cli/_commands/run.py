"""`converge run`."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from converge.cli._output import EXIT_INTERRUPTED, is_in_foreground
from converge.core._did_you_mean import did_you_mean
from converge.core._imports import fast_imports

if TYPE_CHECKING:
    from collections.abc import Iterator

    from converge.application._signals import StopRequest
    from converge.application.config import Config

__all__ = ["run"]

_CONFIG = "converge.toml"
_STOP_TIMEOUT_SEC = 20.0  # a stop takes at most 10 s; child processes are killed after 15 s
_LISTENING = "/health, /ready and /metrics at {}"
_MAX_NAMES = 5
_LEVELS = ("debug", "info", "warning", "error")


@click.command()
@click.argument("file", type=click.Path(path_type=Path), default=_CONFIG)
@click.option(
    "--store", envvar="CONVERGE_STORE", help="Use this store, such as sqlite:converge.db.  [env: CONVERGE_STORE]"
)
@click.option("--processes", type=click.IntRange(1, 256), help="Run the agents in this many processes.")
@click.option("--only", multiple=True, metavar="NAME", help="Run only these agents of FILE here; may be repeated.")
@click.option("--set", "settings", multiple=True, metavar="TABLE.KEY=VALUE", help="Override a value of the config.")
@click.option("--http", metavar="HOST:PORT", help="Serve /health, /ready and /metrics there; port 0 picks a free one.")
@click.option(
    "--progress/--no-progress", default=None, help="Show a progress bar.  [default: for a run that ends, on a terminal]"
)
@click.option(
    "--log-level", type=click.Choice(_LEVELS), help="The lowest level to log.  [default: that of [log], or warning]"
)
@click.option("--debug", is_flag=True, help="Log at level debug, and show full tracebacks.")
def run(
    file: Path,
    store: str | None,
    processes: int | None,
    only: tuple[str, ...],
    settings: tuple[str, ...],
    http: str | None,
    progress: bool | None,
    log_level: str | None,
    debug: bool,
) -> None:
    """Run the agents of FILE until they have ended, or until Ctrl-C or SIGTERM.

    FILE is a configuration (default: converge.toml), or a program with an App, such as hello.py.

    Exit codes: 0 done, 1 failed, 2 wrong config or usage, 130 stopped by a signal.
    """
    from converge.application._signals import stop_signals

    with stop_signals(signal.SIGINT, signal.SIGTERM, timeout_sec=_STOP_TIMEOUT_SEC) as request:
        with fast_imports():
            from converge.application.application import check, log_as_configured
            from converge.application.config import load_config

        if not file.exists():
            raise FileNotFoundError(_not_found(file))
        if processes is not None:
            settings = (f"run.processes={processes}", *settings)
        if store is not None:
            settings = (_store_setting(store), *settings)
        if only:
            settings = (*settings, f"run.only={json.dumps(only, ensure_ascii=False)}")
        if http is not None:
            settings = (*settings, f"http.listen={json.dumps(http)}")
        if log_level is None and debug:
            log_level = "debug"
        if log_level is not None:
            settings = (*settings, f"log.level={log_level}")
        if file.suffix == ".py":
            from converge.app._programs import agents_of

            settings = (agents_of(file), *settings)
        loaded = load_config(file, settings)
        log_as_configured(loaded)
        check(loaded)  # imports the user's modules, which may use an event loop of their own
        if file.suffix == ".py" and loaded.store["use"] == "memory":
            hint = "name a store that processes share, such as --store sqlite:converge.db"
            click.echo(f"Only {file.name} itself can submit tasks to its memory; {hint}", err=True)
        if progress is None:
            progress = loaded.run.until is not None and sys.stderr.isatty()
        with _dashboard(loaded, settings) if loaded.run.dashboard else nullcontext():
            if not asyncio.run(_run(loaded, settings, progress, debug, request)):
                raise SystemExit(EXIT_INTERRUPTED)


@contextmanager
def _dashboard(config: Config, settings: tuple[str, ...]) -> Iterator[None]:
    """Serve the dashboard from a process of its own, so that it takes no time from the agents' event loop.

    The process ends when its standard input closes, so it does not outlive a run that is killed.
    """
    from converge.application._private import private
    from converge.plugins import default_manager
    from converge.runtime.errors import ConfigError

    default_manager().find("command", "dashboard")  # its error says what to install
    if config.store["use"] == "memory":
        text = "the dashboard cannot see a store in memory; use one that processes share, such as sqlite:converge.db"
        raise ConfigError(config.place("[run] dashboard"), text)
    command = [sys.executable, "-P", "-m", "converge.cli", "dashboard", "--with-run"]
    if isinstance(config.run.dashboard, str):
        command.append(f"--listen={config.run.dashboard}")
    with subprocess.Popen(command, stdin=subprocess.PIPE, text=True, start_new_session=True) as child:  # noqa: S603  # our own command
        assert child.stdin is not None  # it is a pipe
        child.stdin.write(json.dumps([str(config.file), settings]) + "\n")  # not as arguments: they may hold a password
        child.stdin.flush()
        with private(child.stdin.fileno()):
            yield


def _not_found(file: Path) -> str:
    if file == Path(_CONFIG):
        return f"there is no {file} here; name a program, such as `converge run hello.py`, or a configuration"
    beside = [*file.parent.glob("*.py"), *file.parent.glob("*.toml")]
    same = [each for each in beside if each.stem == file.name]
    hint = f" Did you mean {str(same[0])!r}?" if same else did_you_mean(str(file), map(str, beside))
    return f"there is no file {file}.{hint}"


def _store_setting(store: str) -> str:
    from converge.application._store_names import named_store

    setting = named_store(store).setting
    os.environ["CONVERGE_STORE"] = store  # for functions that submit tasks from processes of their own
    return setting


async def _run(config: Config, settings: tuple[str, ...], progress: bool, debug: bool, request: StopRequest) -> bool:
    from converge.application._supervisor import run as run_config

    stop = asyncio.Event()
    request.set_on_stop(stop)
    start = partial(run_config, config, settings=settings, stop=stop, debug=debug)
    if all(agent.name != config.run.until for agent in config.agents):  # it keeps running, possibly with no output
        start = partial(start, on_start=lambda: click.echo(_first_line(config), err=True))
    if not progress:
        return await start(on_listening=lambda url: click.echo(_LISTENING.format(url), err=True))
    from converge.cli._progress import Display

    with Display(config) as display:
        return await start(
            on_progress=display.update,
            on_output=display.line,
            on_listening=lambda url: display.line(_LISTENING.format(url), True),
        )


def _first_line(config: Config) -> str:
    """Return what runs where, and how to stop it."""
    names = [*dict.fromkeys(agent.name for agent in config.agents)]
    more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
    processes = "" if config.run.processes == 1 else f" in {config.run.processes} processes"
    how = "Ctrl-C" if is_in_foreground() else f"kill {os.getpid()}"
    return f"{', '.join(names[:_MAX_NAMES])}{more}: running{processes} on {_store_name(config)}; stop with {how}"


def _store_name(config: Config) -> str:
    from converge.application._store_names import without_password

    if isinstance(url := config.store.get("url"), str):
        return without_password(url)
    use, path = config.store["use"], config.store.get("path")
    if not isinstance(path, str):
        return str(use)
    with suppress(ValueError):
        path = str((config.folder / path).relative_to(Path.cwd()))
    return f"{use}:{path}"
