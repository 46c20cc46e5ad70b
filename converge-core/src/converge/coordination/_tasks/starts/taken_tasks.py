"""A task that is ended from outside keeps its turn and its permit until its code has ended. No I/O.

A cancel or a timeout changes only the record, while the worker may still roll back, or have a thread that it cannot
end. The worker says when that is over; see `LostAttempts`. It may be dead, and a thread may hang, so
nobody waits for longer than one lease, which is not renewed.
"""

lazy from converge.coordination._tasks.record import TaskRecord

_FROM_OUTSIDE = ("cancelled", "overdue", "timed out")
_RELEASE_SEC = 1.0  # an operator releases a task because its worker is gone, and would gain nothing by a whole lease


def lease_end(ended: TaskRecord) -> float:
    """Return the Unix time until which a worker may hold a task that has ended without it."""
    return ended.ended_at + ended.lease_sec if was_taken(ended) else 0.0


def was_taken(ended: TaskRecord) -> bool:
    """Return whether a task has ended while a worker held it."""
    history = ended.events()
    last_event = history[-1].event if history else None
    return ended.claimed_at is not None and last_event in _FROM_OUTSIDE


def may_run_until(record: TaskRecord, attempt: int) -> float:
    """Return the Unix time until which the code of an attempt that is over may still run; 0 if it has ended itself."""
    for last in record.events()[-1:]:
        if last.attempt != attempt:
            break
        # After a timeout, the task may be open again.
        if last.event == "timed out":
            return last.at + record.lease_sec
        if last.event == "released" and last.reason is not None:  # only an operator's release has a reason
            return last.at + _RELEASE_SEC
        return lease_end(record)
    return 0.0
