"""Structured logging on top of the standard library: one event per record, with fields, safe from log injection."""

import logging
import sys
from collections.abc import Mapping
from contextvars import ContextVar
from datetime import UTC, datetime
from json import dumps
from logging.handlers import WatchedFileHandler
from typing import TextIO
lazy from collections.abc import Iterator
lazy from os import PathLike

from converge.core.errors import OutcomeUnknown, StoreUnavailable
from converge.core.text import printable
from converge.observability._error_copy import is_rebuilt
from converge.observability.tracing import current_span

__all__ = [
    "JsonFormatter",
    "TextFormatter",
    "configure_logging",
    "get_logger",
    "log_struct",
    "log_with_details",
    "logged_agent",
]

logged_agent: ContextVar[str | None] = ContextVar("logged_agent", default=None)
"""The name of the running agent. Its runtime sets it, and the formatters add it to every line."""

type _Json = bool | int | float | str | list[_Json] | dict[str, _Json] | None

_MAX_TEXT = 16_384
_MAX_DEPTH = 8
_MAX_ITEMS = 1_000
_MAX_INT_BITS = 64

_FIELDS = "converge_fields"
_STANDARD = frozenset({*vars(logging.makeLogRecord({})), "asctime", "message", "taskName", _FIELDS})
_witness = logging.getLogger("converge._witness")  # nobody logs to it, so only a `dictConfig` or the like disables it


def get_logger(name: str = "converge") -> logging.Logger:
    """Return the standard library's logger of this name."""
    return logging.getLogger(name)


def log_struct(logger: logging.Logger, level: int | str, event: str, **fields: object) -> None:
    """Log `event` with `fields`. `level` is a number or a name in any case; an unknown name is a `ValueError`.

    `exc_info=True` adds the exception that is being handled. Fields may have any name except those of the parameters.
    """
    number = _level(level)
    if logger.isEnabledFor(number):
        exception = fields.pop("exc_info", None)
        logger.log(
            number,
            "%s",
            event,
            extra={_FIELDS: fields},
            exc_info=bool(exception) and _exc_info(exception),
            stacklevel=2,
        )


def log_with_details(
    logger: logging.Logger,
    level: int,
    text: str,
    details: str | None,
    *,
    _task_id: str | None = None,
    _args: tuple[object, ...] = (),
    _error: BaseException | None = None,
) -> None:
    """Log `text` with `details` in place of the traceback, such as one formatted by another process."""
    _enable_own_loggers()  # a failure is logged, whenever the program has called `dictConfig`
    if logger.isEnabledFor(level):
        path, line, function, _ = logger.findCaller(stacklevel=2)
        # An error tracker groups records by `_error`, from `rebuild_error`, or else by `text` without its `_args`.
        exc_info = None if _error is None else (type(_error), _error, _error.__traceback__)
        record = logger.makeRecord(logger.name, level, path, line, text, _args, exc_info, function)
        record.exc_text = details
        if _task_id is not None:
            record.task_id = _task_id
        logger.handle(record)


def configure_logging(
    level: int | str = "INFO",
    json: bool = False,
    stream: TextIO | None = None,
    *,
    file: str | PathLike[str] | None = None,
) -> None:
    """Send the log of this process to `stream`, or append it to `file`. By default it goes to the current `sys.stderr`.

    Several processes may share a file, and it is recreated when it is moved away (logrotate). Raises `OSError`
    when the file cannot be written; the logging setup is then unchanged.

    Sets up the root logger, so that the application's own loggers are included. Calling it again replaces what the
    earlier call set up and leaves other handlers alone. An unknown `level` is a `ValueError`.
    """
    number = _level(level)
    handler = _Handler(stream) if file is None else _FileHandler(file, encoding="utf-8", delay=True)
    handler.setFormatter(JsonFormatter() if json else TextFormatter())
    if isinstance(handler, _FileHandler):
        handler.begin()
    root = logging.getLogger()
    for before in [each for each in root.handlers if isinstance(each, _Handler | _FileHandler)]:
        root.removeHandler(before)
        before.close()
    root.addHandler(handler)
    root.setLevel(number)


class JsonFormatter(logging.Formatter):
    """Formats any record as one line of ASCII JSON.

    Keys: `timestamp` (RFC 3339, UTC), `level`, `logger`, `message`, `agent` inside an agent, `task_id` inside a task,
    `event` (of `log_struct`), `trace_id` and `span_id` inside a span, `exception`, `stack`, and the fields. A field
    that has one of these names gets a trailing `_`, but `agent` and `task_id` replace ours. Formatting never raises.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Return the line, without a newline."""
        line: dict[str, _Json] = {
            "timestamp": _timestamp(record),
            "level": record.levelname,
            "logger": record.name,
            "message": _format_message(record),
        }
        if (agent := logged_agent.get()) is not None:
            line["agent"] = agent
        if _FIELDS in vars(record):
            line["event"] = line["message"]
        span = current_span()
        if span is not None:
            line["trace_id"], line["span_id"] = span.trace_id, span.span_id
        if _has_traceback(record):
            line["exception"] = _format_exception(self, record)
        if record.stack_info:
            line["stack"] = _clip(record.stack_info)
        reserved = {*line, "event", "trace_id", "span_id", "exception", "stack"} - {"agent"}
        line.update((f"{name}_" if name in reserved else name, value) for name, value in _extra_fields(record))
        return dumps(line)


class TextFormatter(logging.Formatter):
    """Formats a record as text: time, level, agent (if any), logger, message, and `name=value` for each field.

    Unprintable characters are escaped, so a message cannot forge a line or colour the terminal. A traceback
    follows, indented.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Return the lines, without a trailing newline."""
        fields = dict(_extra_fields(record))
        agent = fields.pop("agent", logged_agent.get())
        message = _format_message(record)
        origin = record.name if agent is None or message.startswith(str(agent)) else f"{agent} {record.name}"
        text = f"{_timestamp(record)} {record.levelname:<8} {origin}: {message}"
        text += "".join(f" {name}={dumps(value, ensure_ascii=False)}" for name, value in fields.items())
        lines = [text]
        if _has_traceback(record):
            lines.extend(f"    {line}" for line in _format_exception(self, record).split("\n"))
        if record.stack_info:
            lines.extend(f"    {line}" for line in _clip(record.stack_info).split("\n"))
        return "\n".join(printable(line) for line in lines)


class _Handler(logging.StreamHandler[TextIO]):
    """Writes to the stream it was given, else to the current `sys.stderr`, which a program may replace."""

    def __init__(self, stream: TextIO | None) -> None:
        super().__init__(stream)
        self._given = stream

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record."""
        if self._given is None:
            self.stream = sys.stderr
        super().emit(record)


class _FileHandler(WatchedFileHandler):
    """Appends to a file. The first failure is reported on standard error."""

    _has_failed = False

    def begin(self) -> None:
        """Write a first line, whatever the level: only a write shows that the disk has room. Raises `OSError`."""
        first = logging.makeLogRecord({"name": __name__, "levelno": logging.INFO, "levelname": "INFO"})
        first.msg = f"process {first.process} started logging to this file"
        with self._open() as stream:
            stream.write(self.format(first) + self.terminator)

    def emit(self, record: logging.LogRecord) -> None:
        """Write one record."""
        try:
            super().emit(record)
        except OSError, ValueError:  # reopening failed; logging must never raise
            self.handleError(record)

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802  # the name of the base class
        """Called for a record that cannot be written."""
        if not self._has_failed:
            self._has_failed = True
            print(f"the log file {self.baseFilename} cannot be written: {sys.exception()}", file=sys.stderr)  # noqa: T201  # nowhere else is left


def _level(level: int | str) -> int:
    if isinstance(level, int):
        return level
    number = logging.getLevelNamesMapping().get(level.upper())
    if number is None:
        raise ValueError(f"{level!r} is not a log level; use debug, info, warning, error or critical")
    return number


def _exc_info(value: object) -> BaseException | bool:
    return value if isinstance(value, BaseException) else True


def _timestamp(record: logging.LogRecord) -> str:
    return datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _format_message(record: logging.LogRecord) -> str:
    try:
        return _clip(record.getMessage())
    except Exception as error:  # noqa: BLE001  # a message that does not fit its arguments is still worth a line
        return _clip(f"{_jsonable(record.msg)} [{type(error).__name__} when formatted]")


def _extra_fields(record: logging.LogRecord) -> Iterator[tuple[str, _Json]]:
    given = {name: value for name, value in vars(record).items() if name not in _STANDARD}
    given.update(vars(record).get(_FIELDS) or {})
    tools = sys.modules.get("converge.core.tools")  # too heavy to import here, and without it no task runs
    call = tools._current.get() if tools is not None and hasattr(tools, "_current") else None
    if call is not None and call.task_id is not None and logged_agent.get() is not None:  # not in a shared service
        given.setdefault("task_id", call.task_id)
    return ((str(name), _jsonable(value)) for name, value in given.items())


def _portable_record(record: logging.LogRecord) -> dict[str, _Json]:
    """Return the attributes of `record` as JSON data, for `logging.makeLogRecord` in another process."""
    exception = _format_exception(logging.Formatter(), record) or None
    rendered = {"msg": _format_message(record), "args": None, "exc_info": None, "exc_text": exception}
    return {str(name): _jsonable(value) for name, value in (vars(record) | rendered).items()}


def _has_rebuilt_error(record: logging.LogRecord) -> bool:
    """Return whether the `exc_info` of `record` is only for error trackers. What a line shows is then in `exc_text`."""
    return isinstance(record.exc_info, tuple) and is_rebuilt(record.exc_info[1])


def _has_traceback(record: logging.LogRecord) -> bool:
    return bool(record.exc_text or (record.exc_info and not _has_rebuilt_error(record)))


def _format_exception(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    try:
        if isinstance(record.exc_info, tuple) and not _has_rebuilt_error(record):
            if isinstance(outage := record.exc_info[1], StoreUnavailable | OutcomeUnknown):  # no bug, so no traceback
                return _clip(f"{type(outage).__name__}: {outage}")
            return _clip(formatter.formatException(record.exc_info))
        return _clip(record.exc_text or "")
    except Exception as error:  # noqa: BLE001  # an exception that cannot be shown must not cost the record
        return f"[{type(error).__name__} while formatting the exception]"


def _jsonable(value: object) -> _Json:
    """Return `value` as data that strict JSON can carry.

    Bytes become their length, so that no payload gets into a log; NaN and infinity become text; another object its
    `repr`. Depth, the number of items in all, and the length of a text are bounded.
    """
    return _ItemBudget(_MAX_ITEMS).simplify(value, 0)


def _clip(text: str) -> str:
    """Return `text`, without its middle when it is longer than 16,384 characters."""
    if len(text) <= _MAX_TEXT:
        return text
    half = _MAX_TEXT // 2
    return f"{text[:half]}… [{len(text) - 2 * half} characters left out] …{text[-half:]}"


class _ItemBudget:
    """How many items may still be written."""

    def __init__(self, items: int) -> None:
        self.items = items

    def simplify(self, value: object, depth: int) -> _Json:
        try:
            return self._simplify(value, depth)
        except Exception as error:  # noqa: BLE001  # a value that raises when looked at is logged as just that
            return f"<{type(value).__name__}: {type(error).__name__} when shown>"

    def _simplify(self, value: object, depth: int) -> _Json:
        self.items -= 1
        if value is None or isinstance(value, bool):
            return value
        if isinstance(value, int):
            return int(value) if value.bit_length() <= _MAX_INT_BITS else _clip(hex(value))
        if isinstance(value, float):
            return float(value) if abs(value) < float("inf") else repr(value)
        if isinstance(value, str):
            return _clip(str(value))
        if isinstance(value, bytes | bytearray | memoryview):
            return f"<{len(value)} bytes>"
        if isinstance(value, Mapping | list | tuple | set | frozenset):
            return self._simplify_container(value, depth)
        return _clip(repr(value))

    def _simplify_container(
        self,
        value: Mapping[object, object] | list[object] | tuple[object, ...] | set[object] | frozenset[object],
        depth: int,
    ) -> _Json:
        if depth >= _MAX_DEPTH:
            return f"<{type(value).__name__} of {len(value)}>"
        if isinstance(value, Mapping):
            fields: dict[str, _Json] = {}
            for key, item in value.items():
                if self.items <= 0:
                    fields["…"] = f"{len(value) - len(fields)} left out"
                    break
                fields[key if isinstance(key, str) else str(self.simplify(key, depth + 1))] = self.simplify(
                    item, depth + 1
                )
            return fields
        items: list[_Json] = []
        for item in value:
            if self.items <= 0:
                items.append(f"… {len(value) - len(items)} left out")
                break
            items.append(self.simplify(item, depth + 1))
        return items


def _enable_own_loggers() -> None:
    """Undo for Converge's loggers what `dictConfig` and `fileConfig` do by default: disable all loggers that exist."""
    if _witness.disabled:
        for logger in _all_loggers():
            if logger.name.partition(".")[0] == "converge":
                logger.disabled = False


def _loggers_above(name: str) -> Iterator[logging.Logger]:
    """Yield the logger with this name, and those that its records propagate to."""
    logger: logging.Logger | None = logging.getLogger(name)
    while logger is not None:
        yield logger
        logger = logger.parent if logger.propagate else None


def _all_loggers() -> list[logging.Logger]:
    named = [*logging.root.manager.loggerDict.values()]
    return [logging.root, *(each for each in named if isinstance(each, logging.Logger))]
