"""The filter that keeps hidden inputs out of Converge's own log lines. Those of a program stay as it wrote them."""

from __future__ import annotations

import logging

from converge.core._hidden_now import hidden_now
from converge.observability.logging import _FIELDS, _all_loggers, _format_exception, _format_message

_FORMATTER = logging.Formatter()


def filter_own_loggers() -> None:
    """Let the loggers of Converge that exist now leave out what `hidden_now` has. Safe to repeat."""
    for logger in _all_loggers():
        if logger.name.partition(".")[0] == "converge":
            logger.addFilter(_redact)


def _redact(record: logging.LogRecord) -> bool:
    hidden = hidden_now.get()
    if not hidden:
        return True
    record.msg = hidden.redact(_format_message(record))
    record.args = ()
    if record.exc_info or record.exc_text:
        record.exc_text = hidden.redact(_format_exception(_FORMATTER, record))
        record.exc_info = None  # a handler would format the exception itself
    fields = vars(record).get(_FIELDS, {})
    for name, value in fields.items():
        if isinstance(value, str):
            fields[name] = hidden.redact(value)
    return True
