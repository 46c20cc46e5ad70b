"""What a check in front of a plugin's code leaves for a check behind it.

A call is checked before an executor or a handler of a plugin gets it, because the plugin may make the call itself.
If the plugin passes the call on to a `StandardExecutor`, that checks it again, because the plugin may have changed it.
The second check takes the `Permit` of the first from the current `Handover`, so the call counts only once.
"""

from collections.abc import Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import NamedTuple
lazy from collections.abc import AsyncIterator

from attrs import define

from converge.core.decisions import Decision
from converge.runtime._tools.keys import CallKeys, NextKey
from converge.runtime.errors import Refused
lazy from converge.coordination._grants import Receipt


class Permit(NamedTuple):
    """A call of `tool` that counts towards totals under `key`."""

    task_id: str
    tool: str
    key: NextKey
    receipt: Receipt


@define(eq=False)
class Handover:
    """Decisions of one agent that a plugin is executing."""

    agent_id: str
    keys: CallKeys
    """Both checks number the calls here, so that no two calls count under one key."""
    decisions: Sequence[Decision] = ()
    """They have any approval that they need, and so does an equal copy."""
    permit: Permit | None = None
    """Until a later check has taken it. A call with a permit is handed over alone."""
    continues_turn: bool = False
    """Whether earlier decisions from the same call of `decide` have been handed over already."""

    def take_permit(self, task_id: str | None, tool: str) -> Permit | None:
        """Return the permit if it is for this tool and task. Its amounts are then the caller's to give back."""
        permit = self.permit
        # A call of another tool may be one that the plugin adds, such as an audit, before it makes its own.
        if permit is None or (permit.task_id, permit.tool) != (task_id, tool):
            return None
        self.permit = None
        return permit

    async def give_back(self) -> None:
        """Take the call out of its totals, since the plugin has not made it. Its key stays unused."""
        permit = self.permit
        self.permit = None
        if permit is not None:
            await permit.receipt.give_back()


_current: ContextVar[Handover | None] = ContextVar("converge_handover", default=None)


def current_handover(agent_id: str) -> Handover | None:
    """Return the handover within which the calling code executes decisions of this agent, if any."""
    handover = _current.get()
    return handover if handover is not None and handover.agent_id == agent_id else None


@asynccontextmanager
async def handing_over(handover: Handover) -> AsyncIterator[None]:
    """Enclose the plugin's code. If that raises `Refused` or `ToolParameterError`, the call gives its amounts back."""
    token = _current.set(handover)
    try:
        yield
    except Refused:
        await handover.give_back()
        raise
    except Exception as error:
        if handover.permit is not None:
            await handover.permit.receipt.note_error(error)
        raise
    finally:
        if handover.permit is not None:  # the plugin may have made the call itself
            handover.permit.key.use()
        # An asyncio task that the plugin has started still sees this handover when it executes later decisions.
        handover.decisions = ()
        handover.permit = None
        handover.continues_turn = False
        with suppress(ValueError):  # the event loop has ended
            _current.reset(token)
