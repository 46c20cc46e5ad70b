"""Keeping a replay from logging again what its body has logged before. Its `print` calls do print again."""

import logging
from typing import cast

from converge.app._current_replay import current_replay
from converge.observability.logging import _all_loggers
lazy from converge.app._workflows.attempt.replay import Replay


def filter_handlers() -> None:
    """Have each log handler of the process drop such lines. Call this before a replay, as a program may add handlers.

    A filter on the root logger would not see the records of other loggers.
    """
    for logger in _all_loggers():
        for handler in logger.handlers:
            handler.addFilter(_is_new)
    if logging.lastResort is not None:
        logging.lastResort.addFilter(_is_new)


def _is_new(record: logging.LogRecord) -> bool:
    """Return False for a line that a body logs in code that it repeats. Converge's own lines always pass."""
    replay = cast("Replay | None", current_replay.get())
    return replay is None or not replay.is_repeating or record.name.startswith("converge.")
