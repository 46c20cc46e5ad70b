"""The tools and steps with which the callees pay."""

from functools import cache
from typing import NamedTuple
from uuid import uuid4

from converge.app import current_call, tool

from .settings import Settings
from .world import the_world


async def pay(cell: str, order: str, reason: str) -> str:
    """Pay an order."""
    call = current_call()
    return await the_world().ask_bank(cell, order, key=call.once_key, user=call.user)


async def take_back(cell: str, order: str) -> None:
    call = current_call()
    await the_world().ask_bank(cell, order, key=call.once_key, user=call.user, euros=-1)


async def look(cell: str) -> str:
    """Look at the orders."""
    return "A and B are due"


async def new_reference() -> str:
    return uuid4().hex


def approved_tool():
    @tool(approval=Settings.from_environment().needs_approval)
    async def pay_much(cell: str, order: str, reason: str) -> str:
        """Pay a large order."""
        return await pay(cell, order, reason)

    return pay_much


def approved_graph_tool():
    """Return the same for an added graph, which asks a person with `interrupt`."""
    from langgraph.types import interrupt

    async def pay_much(cell: str, order: str, reason: str) -> str:
        """Pay a large order."""
        is_approved = interrupt(f"Pay order {order}?", response_schema=bool)
        return await pay(cell, order, reason) if is_approved else "denied"

    return pay_much


class Steps(NamedTuple):
    pay: object
    pay_undoably: object
    pay_if_approved: object
    new_reference: object


@cache
def steps_of(app):
    return Steps(
        pay=app.step(name="pay_step")(pay),
        pay_undoably=app.step(name="undoable_step", compensate=app.step(take_back))(pay),
        pay_if_approved=app.step(name="approved_step", approval=Settings.from_environment().needs_approval)(pay),
        new_reference=app.step(new_reference),
    )
