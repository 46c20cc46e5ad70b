"""What lies outside Converge: a bank, and traps that interrupt the code which reaches them.

All of it is files in one folder, so the test, the workers and the bank's MCP server see the same.
"""

import asyncio
import json
import os
import time
from contextlib import contextmanager, suppress
from enum import StrEnum
from itertools import count
from pathlib import Path

POLL_SEC = 0.1


class Place(StrEnum):
    """Where a trap can be."""

    PAID_A = "paid A"
    """The bank has paid order A, and has not yet replied."""
    SECOND_REPLY = "second reply"
    """The callee's model has got the result of its first call."""
    END = "end"
    """The callee has ended, and the caller has not."""


class Trap(StrEnum):
    RAISE = "raise"
    HOLD = "hold"
    """The code waits until `World.release`."""


class World:
    """Keeps a list of notes for each cell. A cell is named here by its text, such as "task.saga"."""

    def __init__(self, folder):
        self.folder = Path(folder)
        self._released = self.folder / "released"

    def note(self, cell, what, **details):
        note = {"what": what, "machine": os.environ.get("MATRIX_MACHINE"), "pid": os.getpid(), **details}
        with (self.folder / f"{cell}.notes").open("a", encoding="utf-8") as file:
            file.write(json.dumps(note) + "\n")

    def notes(self, cell):
        file = self.folder / f"{cell}.notes"
        text = file.read_text("utf-8") if file.exists() else ""
        *whole_lines, _unfinished = text.split("\n")
        return [json.loads(line) for line in whole_lines]

    @contextmanager
    def noting(self, cell, what, **details):
        """Note `what` before the block, and "`what` ended" after it."""
        self.note(cell, what, **details)
        try:
            yield
        finally:
            self.note(cell, f"{what} ended")

    def set_trap(self, cell, place, trap, *, visit=1):
        self._visit_file(cell, place, visit, "trap").write_text(trap, "utf-8")

    def release(self):
        """Let all code go on that is held, now or later."""
        self._released.touch()

    async def reach(self, cell, place):
        """Raise `ConnectionError` or wait, if a trap is set for this visit of `place`."""
        if self._visit(cell, place) == Trap.HOLD:
            with self.noting(cell, "hold", place=place):
                # A trap stands for a slow request. In a workflow's body, the journal would record each `asyncio.sleep`,
                # and a replay would wait a minute for each one that it does not make again.
                while not self._released.exists():
                    is_time_to_look = asyncio.Event()
                    asyncio.get_running_loop().call_later(POLL_SEC, is_time_to_look.set)
                    await is_time_to_look.wait()

    def reach_blocking(self, cell, place):
        if self._visit(cell, place) == Trap.HOLD:
            with self.noting(cell, "hold", place=place):
                while not self._released.exists():
                    time.sleep(POLL_SEC)

    async def ask_bank(self, cell, order, *, key, user, euros=1):
        """Note a request. The judge works out the balances, and ignores a request whose key the bank has seen."""
        self.note(cell, "request", order=order, key=key, user=user, euros=euros)
        if order == "A" and euros > 0:
            await self.reach(cell, Place.PAID_A)
        return "paid"

    def _visit(self, cell, place):
        """Count a visit, and return its trap, if any. The trap `RAISE` raises here."""
        trap_file = self._visit_file(cell, place, self._count_visit(cell, place), "trap")
        trap = trap_file.read_text("utf-8") if trap_file.exists() else None
        if trap == Trap.RAISE:
            self.note(cell, "error")
            raise ConnectionError("planned error")
        return trap

    def _count_visit(self, cell, place):
        for visit in count(1):
            with suppress(FileExistsError):  # so two runs that overlap never get the same number
                self._visit_file(cell, place, visit, "seen").touch(exist_ok=False)
                break
        return visit

    def _visit_file(self, cell, place, visit, suffix):
        return self.folder / f"{cell}.{place.name}.{visit}.{suffix}"


def the_world():
    """Return the world of a process that the test has started."""
    return World(os.environ["MATRIX_WORLD"])
