"""Who may do what on the dashboard."""

from __future__ import annotations

from enum import IntEnum


class Rights(IntEnum):
    """What the sender of a request may do. Each level includes those below it."""

    READ = 0
    ACT = 1  # on work that exists: approve, retry, cancel, pause
    SUBMIT = 2  # start new work, which may spend money
