"""Logging that a task's budget has refused a model call. The program may catch the error, and complete in silence."""

import logging
import threading
from contextlib import contextmanager, suppress
from contextvars import ContextVar
lazy from collections.abc import Iterator

from converge.core.tools import current_call
from converge.extensions.llm._budgets.share import OverBudget, UserOverBudget
lazy from converge.core.tools import ToolCall

_log = logging.getLogger(__name__)


class _LoggedAttempts:
    """The attempts whose refusal is in the log. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # There may be several, because an attempt can begin in a copy of the context of another one.
        self._attempts: set[tuple[str | None, int | None]] = set()

    def add(self, call: ToolCall) -> bool:
        """Add the attempt that `call` belongs to, and return whether it is new."""
        attempt = call.task_id, call.epoch
        with self._lock:
            is_new = attempt not in self._attempts
            self._attempts.add(attempt)
        return is_new


_logged: ContextVar[_LoggedAttempts | None] = ContextVar("converge_llm_logged_refusals", default=None)


@contextmanager
def logging_one_refusal() -> Iterator[None]:
    """Enclose an attempt, so that its guards, steps, tools and threads log one refusal among them. It may be nested."""
    token = _logged.set(_logged.get() or _LoggedAttempts())
    try:
        yield
    finally:
        with suppress(ValueError):  # a coroutine is closed in another context
            _logged.reset(token)


def log_refusal(error: BaseException | None) -> None:
    """Log `error` if it is the first refusal by a task's budget in the running attempt."""
    # A user who has spent a budget is told so, and no operator has to act.
    if not isinstance(error, OverBudget) or isinstance(error, UserOverBudget):
        return
    try:
        call = current_call()
    except RuntimeError:  # a stream is closed from outside of its task
        return
    logged = _logged.get()
    if logged is None or logged.add(call):
        _log.warning("a model call of %s was refused: %s", call.tool, error)
