"""The host: a depot with a van of its own, and seats for two guests."""

from typing import Any

from converge.app import App, GiveUp, Member, Table, Turn, negotiate
from converge.core.task import Task

app = App()
fleet = app.pool("fleet", governance="democratic")


class Van(Member):
    def bid(self, item: dict[str, Any]) -> float:
        return 9

    def vote(self, question: str, options: list[str]) -> str:
        return "yes"

    def work(self, task: Task) -> str:
        return f"{task.inputs['parcel']}, by van"


fleet.add(app.add("van", Van))
courier = fleet.add(app.add("courier", "guest"))
fleet.add(app.add("drone", "guest"))


@app.task
async def ship(parcel: str, kg: float) -> dict[str, Any]:
    """Give a parcel to the cheapest bidder."""
    bidding = await fleet.bidding({"parcel": parcel, "kg": kg}, reverse=True)
    if bidding.sale is None:
        raise GiveUp("nobody has bid")
    delivered = await app.agents[bidding.sale.winner].ask("deliver", parcel=parcel)
    return {"auction": bidding.id, "bids": bidding.bids, "winner": bidding.sale.winner, "delivered": delivered}


@app.task
async def decide(question: str) -> dict[str, Any]:
    """Let the fleet vote."""
    ballot = await fleet.ballot(question, ["yes", "no"])
    return {"ballot": ballot.id, "votes": ballot.votes, "decision": ballot.option}


@app.task
async def buyer(table: Table[int]) -> Turn[int]:
    """Offer a little more in each round."""
    if table.offer is not None and table.offer <= 350:
        return Turn("accept")
    return Turn("offer", 280 + 10 * len(table.turns))


@app.workflow
async def contract() -> dict[str, Any]:
    """Agree with the courier on a price for many parcels."""
    table = await negotiate("euros for 100 parcels", int, [buyer, courier])
    if table.agreed is None:
        raise GiveUp(table.reason)
    return {"offers": [turn.terms for _, turn in table.turns if turn.terms], "receipt": table.accepted_by["courier"]}
