"""A field of a graph is data, even if an option has its name."""

from dataclasses import dataclass
from typing import TypedDict

import pytest
from langgraph.graph import START, StateGraph


class Trip(TypedDict):
    city: str
    budget: int


@dataclass
class Traveller:
    user: str = ""


async def test_the_fields_of_its_input_and_context_are_taken_and_other_options_are_refused(app):
    builder = StateGraph(Trip, context_schema=Traveller)
    builder.add_node("plan", lambda state, runtime: {"city": f"{state['city']} for {runtime.context.user}"})
    planner = app.add("planner", builder.add_edge(START, "plan").compile())
    async with app:
        assert await planner.ask("Rome", budget=500, user="ann") == {"city": "Rome for ann", "budget": 500}
        with pytest.raises(TypeError, match=r"planner.options\(may=…\)"):
            await planner.ask("Rome", budget=500, may=[])
