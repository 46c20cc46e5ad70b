"""A guest: an ordinary app of another organisation. Nothing in it mentions the depot."""

from typing import Any

from converge.app import App, Member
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
