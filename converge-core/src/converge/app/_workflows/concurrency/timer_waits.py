"""Whether a body can leave its worker although timers of asyncio are pending, and what it then waits for. No I/O."""

from datetime import UTC, datetime

from converge.app._workflows.concurrency.branch_states import BranchWait
from converge.app._workflows.concurrency.timer_ends import open_effects
lazy from converge.app._workflows.attempt.replay import Replay


def timer_waits(replay: Replay, *, has_other_waits: bool) -> list[BranchWait]:
    """Return a wait for each timer with a stored end, the earliest first.

    Timeouts count only beside a sleep, or if the body `has_other_waits` in its journal. Otherwise they enclose a wait
    that something in this process has to end, such as a thread.
    """
    stored = replay.body.timers.stored()
    if not has_other_waits and not any(timer.is_sleep for timer in stored):
        return []
    waits = []
    for timer in stored:
        assert timer.until is not None  # it is stored
        what = "the end of 'asyncio.sleep'" if timer.is_sleep else "a timeout"
        when = datetime.fromtimestamp(timer.until, UTC)
        waits.append(BranchWait(f"{what} at {when:%Y-%m-%d %H:%M:%S} UTC", timer.until))
    return sorted(waits, key=lambda wait: wait.until)


def has_only_stored_timers(replay: Replay) -> bool:
    """Return whether the next attempt would let each pending timer end at the same time as this one."""
    pending = replay.body.timers.pending
    if any(timer.until is None or timer.is_due for timer in pending):
        return False
    # It would take an open step or subtask for an interrupted one, and give the timers beside that more time.
    return not any(timer.may_cut for timer in pending) or not open_effects(replay.entries)
