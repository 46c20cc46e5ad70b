"""Three couriers vote on whether to take a job, and the cheapest one does it."""

from converge.app import App, Member
from converge.core.identity import Identity
from converge.core.task import Task

app = App()
couriers = app.pool("couriers", governance="democratic")


class Courier(Member):
    def __init__(self, identity: Identity, rate: float, reach_km: int) -> None:
        super().__init__(identity)
        self.rate, self.reach_km = rate, reach_km

    def vote(self, question: int, options: list[str]) -> str:
        return "accept" if question <= self.reach_km else "decline"

    def bid(self, item: int) -> float | None:
        return item * self.rate if item <= self.reach_km else None

    def work(self, task: Task) -> str:
        return f"{self.name} delivered {task.objective}"


team = {
    name: couriers.add(app.add(name, Courier, rate, reach_km))
    for name, rate, reach_km in [("bike", 1.0, 5), ("van", 2.0, 50), ("truck", 3.0, 500)]
}


@app.task
async def deliver(parcel: str, km: int) -> str:
    if await couriers.vote(km, ["accept", "decline"]) != "accept":
        return "declined"
    sale = await couriers.auction(km, reverse=True)
    return "no bids" if sale is None else f"{await team[sale.winner].ask(parcel)} for {sale.price:g}"


if __name__ == "__main__":
    print(app.run(deliver.submit("a piano", 20)))
