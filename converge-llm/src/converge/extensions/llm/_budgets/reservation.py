"""`Reservation`: charging a model call to the task that makes it."""

from __future__ import annotations

import asyncio
import logging
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, Self

from converge.app import update_budget
from converge.core.clock import SystemClock
from converge.core.tools import current_call
from converge.extensions.llm._budgets.prices import cost_of
from converge.extensions.llm._budgets.share import BudgetBusy, Share
from converge.extensions.llm.errors import KeyMissing, Overloaded, RateLimited, Rejected

if TYPE_CHECKING:
    from collections.abc import Iterator

    from converge.core.plain import Plain
    from converge.extensions.llm._agent.budget import Budget
    from converge.extensions.llm.chat import Usage

__all__ = ["BUSY_PAUSE_SEC", "Reservation", "charged", "open_budgets"]

BUSY_PAUSE_SEC: Final = 0.25
_is_charged = ContextVar("converge_llm_is_charged", default=False)
_log = logging.getLogger(__name__)


class Reservation:
    """Charges one call of `model` to the budgets of the current task, if it has any. Converge's providers use it.

    `async with` reserves `most`, waits while other calls have reserved the rest, and raises `OverBudget` if nothing is
    left. In the block, ask for at most `max_output_tokens` and set `used`. Otherwise `most` is charged, as it is
    `timeout_sec` after a crash. Providers called in the block charge nothing more. `prices` override the list prices.
    """

    def __init__(self, model: str, most: Usage, *, timeout_sec: float = 120.0, prices: Budget | None = None) -> None:
        self.model = model
        """Set it to the model that has replied, if that is another."""
        self.used: Usage | None = most
        """What the call has used; None if it does not count."""
        self.max_output_tokens = most.output_tokens
        self._asked, self._most, self._timeout, self._prices = model, most, timeout_sec, prices
        self._share: Share | None = None

    @property
    def cost(self) -> float | None:
        """What `used` costs; None if the model has no known price."""
        return 0.0 if self.used is None else self._cost_of(self.used)

    async def __aenter__(self) -> Self:
        await self._reserve()
        self._token = _is_charged.set(True)
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        with suppress(ValueError):  # a callback in another context ends the call
            _is_charged.reset(self._token)
        await self._settle(error)

    def _cost_of(self, usage: Usage) -> float | None:
        return cost_of(usage, self._prices, self.model, self._asked)

    async def _reserve(self) -> None:
        while self._share is None and (budgets := open_budgets()):
            share = Share(update_budget, budgets, self._cost_of, SystemClock())
            try:
                self.max_output_tokens = await asyncio.to_thread(share.reserve, self._most, self._timeout)
                self._share = share
            except BaseException as error:
                await asyncio.to_thread(share.settle, None)
                if not isinstance(error, BudgetBusy):
                    raise
                await asyncio.sleep(BUSY_PAUSE_SEC)

    async def _settle(self, error: BaseException | None) -> None:
        if self.used is self._most and isinstance(error, KeyMissing | Overloaded | RateLimited | Rejected):
            self.used = None
        share, self._share = self._share, None
        try:
            if share is not None:
                await asyncio.to_thread(share.settle, self.used)
        except Exception:  # noqa: BLE001  # the reply is paid for, so it is used
            _log.exception("the cost of a call could not be stored; its reservation counts as spent")


def open_budgets() -> dict[str, Plain]:
    """Return the budgets that a call made now has yet to be charged to."""
    try:
        return {} if _is_charged.get() else current_call().budgets or {}
    except RuntimeError:  # no task runs
        return {}


@contextmanager
def charged() -> Iterator[None]:
    """Enclose a call that is charged already."""
    token = _is_charged.set(True)
    try:
        yield
    finally:
        with suppress(ValueError):  # the event loop has ended
            _is_charged.reset(token)
