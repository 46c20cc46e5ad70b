"""Cuts a program off from its deployment, for the rest of this process's life. `guards` has the parts."""

lazy from collections.abc import Collection, Sequence

from converge._backtest.guards.connections import guard_connections
from converge._backtest.guards.direct_calls import DirectCalls
from converge._backtest.guards.hand_overs import HandOvers
from converge._backtest.guards.logs import divert_logs, mute_sentry
from converge._backtest.guards.stores import Stores
from converge._backtest.guards.task_hooks import mark_task_hooks
lazy from converge._backtest.scratch import Scratch
lazy from converge.application._registry import Program


class Isolation:
    """The guards of a backtest. Those that `live` names are lifted."""

    def __init__(self, scratch: Scratch, live: Collection[str]) -> None:
        self.hand_overs = HandOvers()
        self.direct_calls = DirectCalls(live)
        self._stores = Stores(scratch)
        self._live = live

    def before_import(self) -> None:
        """Install the guards that the program's modules have to find in place."""
        self._stores.install()
        self.hand_overs.install()
        guard_connections()
        mark_task_hooks(may_act="around_task" in self._live)
        divert_logs()

    def after_import(self, programs: Sequence[Program]) -> None:
        """Guard what the program has defined. Call this before any agent starts."""
        self._stores.end_import(programs)
        self.direct_calls.guard_program()

    def after_set_up(self) -> None:
        """Guard what `on_process_start` and `on_start` may have imported."""
        mute_sentry()
