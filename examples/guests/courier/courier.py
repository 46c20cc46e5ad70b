"""A guest: an ordinary app of another organisation. Nothing in it mentions the depot."""

from typing import Any

from converge.app import App, Member, Table, Turn
from converge.core.task import Task

app = App()


class Bike(Member):
    def bid(self, item: dict[str, Any]) -> float | None:
        return 4 if item["kg"] <= 10 else None

    def vote(self, question: str, options: list[str]) -> str:
        return "yes"

    def work(self, task: Task) -> str:
        return f"{task.inputs['parcel']}, by bike"


app.add("bike", Bike)


@app.task
async def negotiate(table: Table[int]) -> Turn[int]:
    """Haggle over a price in euros. The lowest price stays in this program."""
    if table.offer is not None and table.offer >= 330:
        return Turn("accept")
    return Turn("offer", max(330, 400 - 20 * len(table.turns)), say="Rain or shine.")
