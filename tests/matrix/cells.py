"""A cell is a caller and a callee, which mean to pay the orders A and B once each."""

from typing import NamedTuple

from tests.matrix.shop.callees import CALLEES
from tests.matrix.shop.callers import CALLERS


class Cell(NamedTuple):
    caller_name: str
    callee_name: str

    def __str__(self):
        return f"{self.caller_name}.{self.callee_name}"

    @property
    def caller(self):
        return CALLERS[self.caller_name]

    @property
    def callee(self):
        return CALLEES[self.callee_name]

    @property
    def pays_in_thread(self):
        """Whether the payments run in a thread, which nothing can stop."""
        return self.caller.is_thread and self.callee.runs_in_caller


def cells_of(callers=CALLERS, callees=CALLEES):
    return [Cell(caller, callee) for caller in callers for callee in callees]
