"""A Pydantic AI agent votes and bids when its pool asks."""

import pytest
from pydantic import BaseModel
from pydantic_ai import Agent, ModelResponse, ModelRetry, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from converge.app import App


class Report(BaseModel):
    summary: str


class Offer(BaseModel):
    bid: float


def agent_that_says(*replies, **options):
    """A text is a reply, and a dict the arguments of the output tool."""
    left = [*replies]

    def reply(messages, info):
        said = left.pop(0)
        return ModelResponse(
            [TextPart(said) if isinstance(said, str) else ToolCallPart(info.output_tools[0].name, said)]
        )

    return Agent(FunctionModel(reply), **options)


def pool_with(agent):
    app = App("memory")
    pool = app.pool("board", governance="democratic")
    pool.add(app.add("ada", agent))
    return app, pool


@pytest.mark.parametrize("output_type", [str, Report])
async def test_it_votes_and_bids_whatever_its_own_output_type(output_type):
    replies = {"result": "yes"}, "No.", "Hard to say.", {"result": "no"}, {"result": "40"}, "null", "Hm.", {"result": 3}
    app, pool = pool_with(agent_that_says(*replies, output_type=output_type))
    async with app.workers():
        assert [await pool.vote("Ship?", ["yes", "no"]) for _ in range(3)] == ["yes", "no", "no"]
        assert (await pool.bidding("a piano")).bids == {"ada": 40}
        assert (await pool.bidding("a harp")).passed == ["ada"]
        assert (await pool.ballot("Ship?", ["yes", "no"])).missing["ada"].startswith("failed: ")


async def test_output_validators_stay_in_force_and_a_type_without_a_vote_is_named(caplog):
    agent = agent_that_says({"bid": 900}, {"bid": 90}, output_type=Offer)

    @agent.output_validator
    def affordable(offer: Offer) -> Offer:
        if offer.bid > 100:
            raise ModelRetry("too much")
        return offer

    app, pool = pool_with(agent)
    async with app.workers():
        assert (await pool.bidding("a piano")).bids == {"ada": 90}
    assert "does not ask ada, which cannot vote" in caplog.text


async def test_a_vote_spends_from_the_budget_of_the_calling_task():
    app, pool = pool_with(agent_that_says("yes", "yes"))

    @app.task(budget={"requests": 1})
    async def twice() -> list[dict[str, str]]:
        return [(await pool.ballot("Ship?", ["yes", "no"])).missing for _ in range(2)]

    async with app.workers():
        first, second = await twice.submit()
    assert first == {}
    assert "is used up (requests = 1)" in second["ada"]
