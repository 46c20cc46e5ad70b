"""The shop of durable_programs.py, with steps that have compensations, and what an operator does to its task."""

import sys

import pytest

from converge.inspection import StoreView
from tests.core.app.workflows.durable_programs import MODULE, Shop, program

BOOKING = """
@app.step
async def back(what: str, result: int | None): await world.do("back", f"{what}={result}")
@app.step(compensate=back)
async def book(what: str) -> int: return await world.do("book", what)
"""


def booking(body, definitions=""):
    return f"{BOOKING}{definitions}\n---\n{body}"


class WorkflowShop(Shop):
    def edit(self, text, options=""):
        """Deploy the new version of `text`."""
        self.deploy(program(text, is_new=True, options=options))

    def cancel(self):
        self.tasks.cancel_task(self.task_id)

    def why(self, suffix=""):
        view = StoreView(self.store)
        return view.sentence(view.task(self.task_id + suffix))

    def steps(self):
        view = StoreView(self.store)
        return [
            (each["name"], each["status"]) for each in view.describe_work(view.task(self.task_id))["steps"]["items"]
        ]


@pytest.fixture
def shop(tmp_path):
    yield WorkflowShop(tmp_path)
    sys.modules.pop(MODULE, None)
