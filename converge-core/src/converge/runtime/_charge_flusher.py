"""Storing the charges that no other commit takes along within a second."""

import asyncio
import logging
from contextlib import suppress
from contextvars import Context
from typing import Any, Final
lazy from collections.abc import Awaitable, Callable

from converge.core._user_code import is_worth_logging
lazy from converge.coordination._usage.records import Charge
lazy from converge.coordination._usage.writer import ChargeWriter

_PAUSE_SEC: Final = 0.5  # a charge waits for one or two of these
_CLOSE_TIMEOUT_SEC: Final = 5.0
_log = logging.getLogger(__name__)


class ChargeFlusher:
    """Watches one `writer` on `loop` while it has unsaved charges. `run` makes a call that blocks on the store."""

    def __init__(
        self, writer: ChargeWriter, run: Callable[..., Awaitable[Any]], loop: asyncio.AbstractEventLoop
    ) -> None:
        self._writer = writer
        self._run = run
        self._loop = loop
        self._job: asyncio.Task[None] | None = None
        self._is_closed = False

    def add(self, charge: Charge) -> None:
        """Have `charge` stored. For any thread."""
        self._writer.add(charge)
        with suppress(RuntimeError):  # the loop is closed
            # In an empty context, the job is no branch of the workflow that has made the call.
            self._loop.call_soon_threadsafe(self._start, context=Context())

    def _start(self) -> None:
        if not self._is_closed and (self._job is None or self._job.done()):
            self._job = asyncio.create_task(self._watch(), name="converge-charges")

    async def _watch(self) -> None:
        writer = self._writer
        failures = 0
        while writer.has_work(up_to := writer.count):
            await asyncio.sleep(_PAUSE_SEC)
            try:
                if writer.has_work(up_to):
                    await self._run(writer.flush)
                failures = 0
            except Exception as error:  # noqa: BLE001  # a store may raise anything; the charges are kept
                failures += 1
                if is_worth_logging(failures):
                    _log.warning("could not store what models have cost, and will try again: %s", error)

    async def close(self) -> None:
        """Store what is left, or log that it is lost."""
        self._is_closed = True
        if self._job is not None:
            self._job.cancel()
            await asyncio.wait([self._job])
        try:
            if self._writer.has_work(self._writer.count):
                async with asyncio.timeout(_CLOSE_TIMEOUT_SEC):
                    await self._run(self._writer.flush)
        except Exception:  # noqa: BLE001  # as above
            _log.exception("the last model calls of this process could not be stored, and are on no bill")
