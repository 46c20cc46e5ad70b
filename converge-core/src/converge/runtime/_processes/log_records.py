"""What a worker sends for one log record, and how its runtime hands that to the handlers.

A module that sets up logging when it is imported has done so in both processes. The worker's copy of a handler is its
*duplicate*. A duplicate filters and formats the record, since only the worker has the task's context variables and the
objects in the record. The runtime's handler then writes the text, so that a file has one writer, which can rotate it.

A handler without a duplicate, such as that of pytest, gets a copy of the record as plain data. It runs with those
context variables of the task whose values are plain data.
"""

import logging
import sys
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import cache, partial
from types import ModuleType
from typing import Any, TypedDict
lazy from collections.abc import Callable, Mapping

from converge.observability._error_copy import ErrorCopy, copy_error, rebuild_error
from converge.observability._run_log import Fallback
from converge.observability._sentry import is_sentry_active
from converge.observability.logging import _jsonable, _loggers_above, _portable_record


class RecordCopy(TypedDict):
    """A record as plain data. `event` is its message if that is a dict, as with structlog."""

    fields: dict[str, Any]
    event: Any
    error: ErrorCopy | None


class DuplicateOutput(TypedDict):
    """What a duplicate on `logger` has made of a record. `record` is None if its filters have dropped that."""

    logger: str
    setup: str
    record: RecordCopy | None
    text: str


class Sent(TypedDict):
    """A record, and what the worker has done with it."""

    record: RecordCopy
    variables: dict[str, Any]
    passed_filters: list[str]
    """The names of the filters of its logger in the worker."""
    twins: list[DuplicateOutput]
    """What the duplicates have made of the record."""
    written_by: list[list[str]]
    """The logger and the fingerprint of each handler in the worker that has written it itself."""
    is_tracked: bool
    """Whether Sentry has seen it in the worker."""


def fingerprint(handler: logging.Handler) -> str:
    """Return the class and the file of a handler, by which its duplicate in the other process is recognised."""
    return f"{type(handler).__name__} {getattr(handler, 'baseFilename', '')!a}"


def _setup_of(handler: logging.Handler) -> str:
    """Return the fingerprint, the format and the filters. A duplicate that lacks a filter must not do the filtering."""
    formatter = handler.formatter
    filters = [_name_of(log_filter) for log_filter in handler.filters if not _is_ours(log_filter)]
    return f"{fingerprint(handler)} {type(formatter).__name__} {getattr(formatter, '_fmt', '')!a} {filters}"


def _name_of(log_filter: object) -> str:
    return getattr(log_filter, "__qualname__", type(log_filter).__qualname__)


def _is_ours(log_filter: object) -> bool:
    return str(getattr(log_filter, "__module__", "")).startswith("converge.")


# -- in the worker


def pack_record(
    record: logging.LogRecord, duplicates: Mapping[str, list[logging.Handler]], sender: logging.Handler
) -> Sent:
    """Return what to send for `record`. `duplicates` are by the name of their logger."""
    untouched = _copy_record(record)
    loggers = [*_loggers_above(record.name)]
    outputs = []
    written_by = []
    for logger in loggers:
        for duplicate in duplicates.get(logger.name, ()):
            output = _output_of(duplicate, logger.name, record) if record.levelno >= duplicate.level else None
            if output is not None:
                outputs.append(output)
        for handler in logger.handlers:
            is_writer = handler is not sender and not isinstance(handler, logging.NullHandler)
            if is_writer and record.levelno >= handler.level:
                written_by.append([logger.name, fingerprint(handler)])

    variables = {}
    for variable, value in copy_context().items():
        if isinstance(value, str | int | float | dict | list):
            variables[variable.name] = _jsonable(value)
    return Sent(
        record=untouched,
        variables=variables,
        passed_filters=[_name_of(log_filter) for log_filter in loggers[0].filters],
        twins=outputs,
        written_by=written_by,
        is_tracked=is_sentry_active(),
    )


def _output_of(duplicate: logging.Handler, logger: str, record: logging.LogRecord) -> DuplicateOutput | None:
    """Filter and format `record`. Return None if the formatter fails, which the runtime's handler then reports."""
    answer: object = duplicate.filter(record)
    if not answer:
        return DuplicateOutput(logger=logger, setup=_setup_of(duplicate), record=None, text="")
    if isinstance(answer, logging.LogRecord):
        record = answer
    filtered = _copy_record(record)
    with suppress(Exception):
        return DuplicateOutput(
            logger=logger, setup=_setup_of(duplicate), record=filtered, text=duplicate.format(record)
        )
    return None


def _copy_record(record: logging.LogRecord) -> RecordCopy:
    event = record.msg if isinstance(record.msg, dict) and not record.args else None
    raised = record.exc_info or (event or {}).get("exc_info")  # structlog leaves it in the dict
    if raised is True:
        raised = sys.exception()
    elif isinstance(raised, tuple):
        raised = raised[1]
    error = copy_error(raised) if isinstance(raised, BaseException) else None
    return RecordCopy(fields=_portable_record(record), event=_jsonable(event), error=error)


# -- in the runtime


class _Event(dict[str, Any]):
    """A message that is a dict. As text, it is what it was in the worker, where its values were any objects."""

    text = ""

    def __str__(self) -> str:
        return self.text


class _FormattedRecord(logging.LogRecord):
    """A record that a duplicate has formatted."""

    __slots__ = ("text",)  # not in `vars(record)`, which formatters take for extra fields

    text: str


def set_variables(sent: Sent) -> None:
    """Give the current context the variables that the record was logged with."""
    for name, value in sent["variables"].items():
        for variable in _variables_named(name):
            variable.set(value)


def handle_record(sent: Sent) -> None:
    """Do what `Logger.handle` does, except for what the worker has done."""
    record = _rebuild_record(sent["record"])
    logger = logging.getLogger(record.name)
    unpassed = logging.Filterer()
    unpassed.filters = [
        log_filter for log_filter in logger.filters if _name_of(log_filter) not in sent["passed_filters"]
    ]
    answer: object = not logger.disabled and unpassed.filter(record)
    if not answer:
        return
    if isinstance(answer, logging.LogRecord):
        record = answer
    if any(not _is_ours(log_filter) for log_filter in unpassed.filters):
        sent["twins"].clear()  # their texts lack what that filter has redacted

    has_handler = bool(sent["written_by"])
    for above in _loggers_above(record.name):
        for handler in above.handlers:
            has_handler = True
            _hand_over(record, sent, above.name, handler)
    last_resort = logging.lastResort
    if not has_handler and last_resort is not None and record.levelno >= last_resort.level:
        last_resort.handle(record)

    if not sent["is_tracked"]:  # an error tracker has no handler, but patches `callHandlers`
        bystander = logging.Logger(record.name)  # noqa: LOG001  # apart from the real handlers
        bystander.handlers = [logging.NullHandler()]
        bystander.callHandlers(record)


def _hand_over(record: logging.LogRecord, sent: Sent, logger: str, handler: logging.Handler) -> None:
    """Have one handler of `logger` write the record, or what its duplicate has made of it."""
    output = _take_output(sent["twins"], logger, handler)
    written_by = sent["written_by"]
    is_written = bool(written_by) if isinstance(handler, Fallback) else [logger, fingerprint(handler)] in written_by
    if record.levelno < handler.level:
        return
    if output is None:
        if not is_written:
            handler.handle(record)
    elif output["record"] is not None:
        formatted = _FormattedRecord("", 0, "", 0, "", (), None)
        vars(formatted).update(vars(_rebuild_record(output["record"])))
        formatted.text = output["text"]
        _emit_formatted(formatted, handler)


def _take_output(outputs: list[DuplicateOutput], logger: str, handler: logging.Handler) -> DuplicateOutput | None:
    """Remove and return the output of the duplicate of `handler`. Handlers that look alike are paired in order."""
    for index, output in enumerate(outputs):
        if output["logger"] == logger and output["setup"] == _setup_of(handler):
            return outputs.pop(index)
    return None


def _emit_formatted(record: _FormattedRecord, handler: logging.Handler) -> None:
    if getattr(handler.format, "func", None) is not _format_once:
        handler.format = partial(_format_once, handler.format)  # type: ignore[method-assign]  # `emit` takes no text
    ours = logging.Filterer()  # one of them keeps the log of the attempt
    ours.filters = [log_filter for log_filter in handler.filters if _is_ours(log_filter)]
    if ours.filter(record):
        handler.acquire()
        try:
            handler.emit(record)
        finally:
            handler.release()


def _format_once(format_record: Callable[[logging.LogRecord], str], record: logging.LogRecord) -> str:
    return record.text if isinstance(record, _FormattedRecord) else format_record(record)


def _rebuild_record(copy: RecordCopy) -> logging.LogRecord:
    record = logging.makeLogRecord(copy["fields"])
    error = None if copy["error"] is None else rebuild_error(copy["error"])
    if error is not None and record.exc_text:
        record.exc_info = type(error), error, error.__traceback__
    if isinstance(copy["event"], dict):
        event = _Event(copy["event"])
        event.text = record.msg
        if error is not None and event.get("exc_info"):
            event["exc_info"] = type(error), error, error.__traceback__
        record.msg = event
    return record


@cache
def _variables_named(name: str) -> list[ContextVar[Any]]:
    """Return the global context variables with this name, or else a new one: structlog finds its own by their names."""
    found: list[ContextVar[Any]] = []
    for module in sys.modules.copy().values():
        if type(module) is ModuleType:  # a look at a lazy module would import it
            values = vars(module).copy().values()
            found += [value for value in values if type(value) is ContextVar and value.name == name]
    return found or [ContextVar(name)]
