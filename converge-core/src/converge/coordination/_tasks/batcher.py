"""Group commit for the task changes of one event loop."""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, cast

from converge.coordination._tasks.moves import ClaimMove, Move, MoveResult, ReportMove, SubmitMove
from converge.coordination._tasks.ready import Filter
from converge.observability.tracing import get_current_traceparent

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Sequence

    from converge.coordination._tasks.record import Claim
    from converge.coordination.task_manager import TaskManager
    from converge.core.plain import Plain
    from converge.core.task import Task

MAX_TOGETHER = 1_000
"""The maximum number of requests in one commit."""

_Request: TypeAlias = "tuple[Callable[[], Sequence[Move]], asyncio.Future[list[MoveResult]]]"


class TaskBatcher:
    """Batches the task manager calls of many agents on one event loop.

    While one commit runs in a thread, new requests are collected, and the next commit takes them all: a hundred agents
    share one flush of the disk, and nobody waits for more than one earlier commit. `run_in_thread` calls a function in
    a thread, as `asyncio.to_thread` does. `submit`, `claim` and `report` have the arguments and errors of
    `TaskManager`.

    Cancelling a request withdraws it, unless its commit has already started.
    """

    def __init__(self, tasks: TaskManager, run_in_thread: Callable[..., Awaitable[Any]] = asyncio.to_thread) -> None:
        self._tasks, self._run_in_thread = tasks, run_in_thread
        self._waiting: list[_Request] = []
        self._job: asyncio.Task[None] | None = None

    async def submit(self, task: Task) -> str:
        """Store `task`; returns its id. See `TaskManager.submit`."""
        return cast("str", await self._one(SubmitMove(task, get_current_traceparent())))

    async def claim(
        self,
        agent_id: str,
        task_id: str,
        *,
        pool_ids: Collection[str] | None = None,
        capabilities: Collection[str] | None = None,
    ) -> Claim | Literal[False]:
        """Claim the task and return the lease, or False. See `TaskManager.claim`."""
        result = await self._one(ClaimMove(agent_id, task_id, Filter(pool_ids, capabilities)))
        return cast("Claim | Literal[False]", result)

    async def report(self, agent_id: str, task_id: str, result: Plain, *, claim: Claim | None = None) -> None:
        """Store the result. See `TaskManager.report`."""
        await self._one(ReportMove(agent_id, task_id, result, claim))

    async def carry_out(self, moves: Callable[[], Sequence[Move]]) -> list[MoveResult]:
        """Apply the moves that `moves()` returns, and return their results. See `TaskManager.carry_out`.

        `moves` is called in the thread that commits; what it raises is raised here. A manager that does not block is
        called directly.
        """
        if not self._tasks.blocking:
            return self._tasks.carry_out(moves())
        answer: asyncio.Future[list[MoveResult]] = asyncio.get_running_loop().create_future()
        self._waiting.append((moves, answer))
        if self._job is None:
            self._job = asyncio.create_task(self._commit_waiting(), name="converge-task-batcher")
        return await answer

    async def _one(self, move: Move) -> MoveResult:
        (result,) = await self.carry_out(lambda: (move,))
        if isinstance(result, Exception):
            raise result
        return result

    async def _commit_waiting(self) -> None:
        batch: list[_Request] = []
        try:
            while self._waiting:
                batch, self._waiting = self._waiting[:MAX_TOGETHER], self._waiting[MAX_TOGETHER:]
                batch = [request for request in batch if not request[1].done()]
                try:
                    answers = await self._run_in_thread(self._commit, [moves for moves, _ in batch])
                except Exception as error:  # noqa: BLE001  # raised where each of them is awaited
                    answers = [error] * len(batch)
                for (_, answer), result in zip(batch, answers, strict=True):
                    if answer.done():
                        continue
                    if isinstance(result, Exception):
                        answer.set_exception(result)
                    else:
                        answer.set_result(result)
        finally:
            self._job = None
            for _, answer in [*batch, *self._waiting]:  # the event loop ends
                answer.cancel()

    def _commit(self, requests: Sequence[Callable[[], Sequence[Move]]]) -> list[list[MoveResult] | Exception]:
        """Carry out the moves of all requests in one commit. Runs in the commit thread."""
        wanted: list[Sequence[Move] | Exception] = []
        for moves in requests:
            try:
                wanted.append(moves())
            except Exception as error:  # noqa: BLE001  # of this request alone
                wanted.append(error)
        together = [move for each in wanted if not isinstance(each, Exception) for move in each]
        results = iter(self._tasks.carry_out(together))
        return [each if isinstance(each, Exception) else [*islice(results, len(each))] for each in wanted]
