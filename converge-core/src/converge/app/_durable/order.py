"""Handing out results in the order of the journal, so that races, queues and semaphores replay as they ran."""

from __future__ import annotations

import asyncio
import heapq
from itertools import count
from typing import TYPE_CHECKING

from converge.app._attempt import outside_replay

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

__all__ = ["ResultOrder"]

_TICKS = 6  # of the event loop, in which a result passes through gather, wait or a queue
_POLL_SEC = 0.005
_PATIENCE_SEC = 10.0


class ResultOrder:
    """Lets the branches of a body go on one at a time, by the `recorded` places of their results.

    Changed code may never ask for a result. It is skipped once the body `is_idle`, or after some seconds in all.
    """

    def __init__(self, recorded: Iterable[int], is_idle: Callable[[], bool]) -> None:
        self._expected = sorted(recorded, reverse=True)
        self._is_idle = is_idle
        self._waiting: list[tuple[float, int, asyncio.Future[None]]] = []
        self._numbers = count()
        self._patience = _PATIENCE_SEC
        self._job: asyncio.Task[None] | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a branch is about to go on."""
        return self._job is not None

    @property
    def after_replay(self) -> float | None:
        """The place after all recorded results; None once they are handed out."""
        return self._expected[0] + 0.5 if self._expected else None

    def try_turn(self, place: float) -> bool:
        """Take the turn of `place` if nothing comes before it."""
        if self.is_busy or self._is_early(place):
            return False
        self._pass(place)
        return True

    def turn(self, place: float) -> asyncio.Future[None]:
        """Return a future that is done when it is the turn of `place`."""
        turn = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (place, next(self._numbers), turn))
        if self._job is None:
            self._job = asyncio.create_task(self._hand_out(), context=outside_replay())
        return turn

    async def _hand_out(self) -> None:
        while self._waiting:
            place, _, turn = self._waiting[0]
            if turn.cancelled():
                heapq.heappop(self._waiting)
                continue
            if not self._is_early(place) or self._patience <= 0 or self._is_idle():
                heapq.heappop(self._waiting)
                self._pass(place)
                turn.set_result(None)
            else:
                self._patience -= _POLL_SEC
                await asyncio.sleep(_POLL_SEC)
            for _ in range(_TICKS):
                await asyncio.sleep(0)
        self._job = None

    def _is_early(self, place: float) -> bool:
        return bool(self._expected) and self._expected[-1] < place

    def _pass(self, place: float) -> None:
        while self._expected and self._expected[-1] <= place:
            self._expected.pop()
