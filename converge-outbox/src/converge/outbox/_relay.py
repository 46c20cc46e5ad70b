"""The relay: it submits the rows of the outbox in order, and then deletes them.

Relays take no lock, so one that hangs holds up no other. Each stores a task only after those of all earlier rows that
it has read, so together they keep the order too.

A row whose `error` is cleared queues behind the rows that went ahead. A corrected `key` changes the id of its task.
"""

import logging
import threading
from typing import Final
lazy from collections.abc import Sequence

from converge.core.errors import StoreError
from converge.inspection import TaskSubmitter
from converge.outbox._batch import BatchBuilder
from converge.outbox._problems import ProblemReporter
from converge.outbox._request import submit_request
from converge.outbox._table import TableError
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.outbox._table import Row, Table

_BATCH_ROWS: Final = 200
_CLOSE_SEC: Final = 5.0
_ROW_ERRORS: Final = (TypeError, ValueError, AttributeError, OverflowError)
"""What a submit raises for a request that is invalid, or whose key belongs to another task."""
_log = logging.getLogger("converge.outbox")


class Relay:
    """Moves the rows of `table` to `tasks`. Its methods block, and may be called from different threads."""

    def __init__(self, table: Table, tasks: TaskManager) -> None:
        self._table = table
        self._tasks = tasks
        self._submitter = TaskSubmitter(tasks)
        self._batches = BatchBuilder(tasks.store)
        self._table_problem = ProblemReporter(tasks.store, "table")
        self._rows_problem = ProblemReporter(tasks.store, "rows")
        self._has_failed = False  # whether the table has failed in the latest round
        self._is_closed = False
        self._lock = threading.Lock()  # held during a round

    def run_round(self) -> None:
        """Move all rows that wait. After a `TableError` or an error of the store, the rest waits for the next round."""
        with self._lock:
            try:
                self._move_waiting_rows()
            except TableError:
                if self._has_failed:  # a single failure is usually a connection that the server has closed
                    self._table_problem.report(1)
                self._has_failed = True
                raise
            finally:
                if self._is_closed:
                    self._table.close()

    def close(self) -> None:
        """Let a running round finish its batch, and disconnect. A round that hangs disconnects when it ends."""
        self._is_closed = True
        if self._lock.acquire(timeout=_CLOSE_SEC):
            self._table.close()
            self._lock.release()

    def _move_waiting_rows(self) -> None:
        while not self._is_closed:
            rows = self._table.read_waiting(_BATCH_ROWS)
            if rows:
                self._move(rows)
            self._has_failed = False
            self._table_problem.report(0)
            if len(rows) < _BATCH_ROWS:  # counting reads the whole table, so it waits for the end of a backlog
                self._rows_problem.report(self._table.count_errors())
                return

    def _move(self, rows: Sequence[Row]) -> None:
        if self._try_to_submit_together(rows):
            submitted = [row.place for row in rows]
        else:
            submitted = [row.place for row in rows if self._try_to_submit(row)]
        self._table.delete(submitted)

    def _try_to_submit_together(self, rows: Sequence[Row]) -> bool:
        """Store the tasks of `rows` in one commit. Return False if one of them needs a closer look."""
        try:
            tasks = self._batches.build(row.request for row in rows)
            self._tasks.submit_many(tasks)
        except StoreError:  # some are a `ValueError` too, but no fault of a row
            raise
        except _ROW_ERRORS:
            return False
        return True

    def _try_to_submit(self, row: Row) -> bool:
        """Store the task of `row`. If there can be none, write the reason into the row, and return False."""
        try:
            submit_request(self._submitter, row.request)
        except StoreError:
            raise
        except _ROW_ERRORS as error:
            kind = type(error).__name__
            self._table.set_error(row.place, f"{kind}: {error}")
            # The reason may quote a hidden input, so it stays in the table.
            _log.error(
                "row %d of converge_outbox cannot become a task (%s), and later rows go ahead; see its column error",
                row.place,
                kind,
            )
            return False
        return True
