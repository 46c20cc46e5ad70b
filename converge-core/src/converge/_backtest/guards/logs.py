"""Writes log records to standard error, in place of the program's handlers, which may page somebody."""

import logging
import sys

from converge._backtest.guards.patches import wrap
from converge.app._workflows.attempt.log_filter import _is_new
from converge.observability._sentry import _sdk
from converge.observability.logging import TextFormatter, _Handler, _loggers_above
from converge.runtime._processes import logs
from converge.runtime._processes.log_records import _rebuild_record
lazy from converge.runtime._processes.log_records import Sent


def divert_logs() -> None:
    """Divert the records of this process, and those that its task processes send."""
    terminal = _Handler(None)
    terminal.setFormatter(TextFormatter())
    terminal.addFilter(_is_new)

    def handle(_original: object, logger: logging.Logger, record: logging.LogRecord) -> None:
        if not logger.disabled and _is_for_terminal(record) and logger.filter(record):
            terminal.handle(record)

    wrap(logging.Logger, "handle", handle)  # Sentry has no handler, but wraps `callHandlers`, which this would call
    wrap(logs, "handle_record", _handle_sent)


def mute_sentry() -> None:
    """Drop the events of Sentry, which would also report a thread that a guard has stopped. Call this after set-up."""
    if (sdk := _sdk()) is not None:
        wrap(sdk.Client, "capture_event", lambda *_args, **_kwargs: None)


def _handle_sent(_original: object, sent: Sent) -> None:
    record = _rebuild_record(sent["record"])
    logging.getLogger(record.name).handle(record)


def _is_for_terminal(record: logging.LogRecord) -> bool:
    """Return whether `record` is a warning or worse, or the program would have printed it."""
    if record.levelno >= logging.WARNING:
        return True
    handlers = (handler for logger in _loggers_above(record.name) for handler in logger.handlers)
    return any(_prints(handler) and record.levelno >= handler.level for handler in handlers)


def _prints(handler: logging.Handler) -> bool:
    return getattr(handler, "stream", None) in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
