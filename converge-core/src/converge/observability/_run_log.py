"""The log of a run, beside the logging that its program sets up.

The program's handlers and levels hold, unless the config asks for something else. The *fallback* is the handler of
the run on the root logger. It writes to standard error those records for which the program has no handler.

A handler that only the parent process has gets copies of its children's records. Its filters see only those context
variables that have plain values. pytest's `caplog` is one such handler.
In a copy, objects are replaced by their `repr`.
"""

import logging
from contextlib import contextmanager
from functools import wraps
from typing import Any
lazy from collections.abc import Iterator
lazy from pathlib import Path

from converge.observability.logging import (
    TextFormatter,
    _enable_own_loggers,
    _FileHandler,
    _Handler,
    _level,
    _loggers_above,
    configure_logging,
)

_basic_config = logging.basicConfig


class Fallback(_Handler):
    """Writes what no other handler gets. It also remembers what the config has asked for."""

    def __init__(self, asked_level: int | None, asked_handler: logging.Handler | None) -> None:
        super().__init__(None)
        self.setFormatter(TextFormatter())
        self.asked_level = asked_level
        self.asked_handler = asked_handler

    def filter(self, record: logging.LogRecord) -> bool | logging.LogRecord:
        """Drop a record that the program handles."""
        for logger in _loggers_above(record.name):
            for handler in logger.handlers:
                if isinstance(handler, Fallback | logging.NullHandler):
                    continue
                # Who asks for a level has to see its lines, also if the program's handler has a higher one.
                if self.asked_level is None or record.levelno >= handler.level:
                    return False
        return super().filter(record)


def set_up_run_log(level: str | None, log_format: str | None, file: Path | None) -> None:
    """Apply the keys of `[log]`, each of which is None unless it is given. Safe to repeat. Raises `OSError`."""
    root = logging.root
    asked_level = None if level is None else _level(level)
    asked_handler = None
    if log_format is not None or file is not None:
        configure_logging(root.level, json=log_format == "json", file=file)
        asked_handler = root.handlers[-1]
    if (earlier := current_fallback()) is not None:
        root.removeHandler(earlier)
    _apply(Fallback(asked_level, asked_handler))
    _enable_own_loggers()
    logging.basicConfig = _basic_config_despite_fallback


def current_fallback() -> Fallback | None:
    """Return the handler of the run, if this process has one."""
    return next((handler for handler in logging.root.handlers if isinstance(handler, Fallback)), None)


def log_advice(logger: logging.Logger, text: str, *args: object) -> None:
    """Log at INFO what a person can do next, although nothing is wrong.

    A program that has not set up logging shows the line too. Otherwise it would seem to hang for no reason.
    """
    if logger.getEffectiveLevel() != logging.WARNING:
        logger.info(text, *args, stacklevel=2)
        return
    handler = _default_handler(logger)
    if handler is not None and logger.isEnabledFor(logging.WARNING):
        path, line, function, _ = logger.findCaller(stacklevel=2)
        record = logger.makeRecord(logger.name, logging.INFO, path, line, text, args, None, function)
        if logger.filter(record):
            handler.handle(record)


def _default_handler(logger: logging.Logger) -> logging.Handler | None:
    """Return the handler for what the program does not handle, or None if somebody has chosen what is shown."""
    fallback = current_fallback()
    if fallback is not None:
        return fallback if fallback.asked_level is None else None
    return None if logger.hasHandlers() else logging.lastResort


@contextmanager
def keeping_run_log() -> Iterator[None]:
    """Enclose code of the program that may set up logging. Afterwards, what the config has asked for holds again."""
    fallback = current_fallback()
    try:
        yield
    finally:
        _enable_own_loggers()
        if fallback is not None:
            _apply(fallback)


def _apply(fallback: Fallback) -> None:
    root = logging.root
    others = [handler for handler in root.handlers if handler is not fallback]
    is_configured = any(isinstance(handler, _Handler | _FileHandler) for handler in others)  # by `configure_logging`
    if fallback.asked_handler is not None and not is_configured:
        root.addHandler(fallback.asked_handler)
    root.addHandler(fallback)
    if fallback.asked_level is not None:
        root.setLevel(fallback.asked_level)


@wraps(_basic_config)
def _basic_config_despite_fallback(**options: Any) -> None:
    # `basicConfig` does nothing if the root logger has a handler. The fallback has to be there nevertheless: without
    # one, `logging.warning` would call `basicConfig` for a program that has set up nothing.
    with keeping_run_log():
        if (fallback := current_fallback()) is not None:
            logging.root.removeHandler(fallback)
        _basic_config(**options)
