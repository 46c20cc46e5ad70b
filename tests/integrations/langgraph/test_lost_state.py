"""The start warns once of state that is in no checkpoint."""

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ShellToolMiddleware
from langgraph.store.memory import InMemoryStore

from tests.integrations.langgraph.graphs import in_turns


async def warnings_at_start(app, caplog, **options):
    app.add("clerk", create_agent(in_turns("Done."), **options), count=2)
    async with app:
        return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"store": InMemoryStore()}, "InMemoryStore is empty after a crash or on another worker; compile the graph"),
        ({"middleware": [ShellToolMiddleware()]}, "ShellToolMiddleware starts a new shell after an interrupt"),
    ],
)
async def test_the_start_warns_once_for_all_copies_of_an_agent(app, caplog, options, text):
    (warning,) = await warnings_at_start(app, caplog, **options)
    assert warning.startswith("clerk")
    assert text in warning


async def test_a_graph_whose_state_is_all_in_checkpoints_gets_no_warning(app, caplog):
    assert await warnings_at_start(app, caplog) == []
