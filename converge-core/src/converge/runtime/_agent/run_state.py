"""Tells the stop of an agent from a cancellation by user code."""

import asyncio
lazy from collections.abc import Callable

from converge.core._user_code import as_exception, call_user_code, undo_cancel


class RunState:
    """The asyncio tasks that run one agent, and whether and why it is ending."""

    def __init__(self) -> None:
        self.task: asyncio.Task[None] | None = None  # from the start to the end of the stop
        self.jobs: list[asyncio.Task[None]] = []  # the loop, and what runs beside it
        self.stop_requested: asyncio.Future[None] | None = None
        self.failure: Exception | None = None
        self.is_ending = False

    def is_cancelled_for_good(self) -> bool:
        """Return whether a CancelledError comes from the stop or the end of the event loop, and not from user code."""
        return self.is_ending or (self.task is not None and self.task.cancelling() > 0)

    async def call(self, call: Callable[..., object], *args: object) -> object:
        """Like `call_user_code`; user code that cancels the task it runs in has failed, and does not end the agent."""
        try:
            return await call_user_code(call, *args)
        except asyncio.CancelledError as error:
            if self.is_cancelled_for_good():
                raise
            undo_cancel()
            raise as_exception(error) from error
