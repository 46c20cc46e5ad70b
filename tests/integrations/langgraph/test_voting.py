"""A graph votes and bids when its pool asks."""

from typing import TypedDict

from langchain.agents import create_agent
from langgraph.func import entrypoint

from tests.integrations.langgraph.graphs import Scripted, chain


class Voter(TypedDict):
    question: str
    options: list[str]
    verdict: str


class Bidder(TypedDict):
    item: int
    cost: float
    bid: float | None


class Joke(TypedDict):
    topic: str
    joke: str


def judge(state):
    return {"verdict": state["options"][-1]} if state["question"] == "Ship?" else {}


def price(state):
    return {"cost": 5.0, "bid": 2.0 * state["item"] if state["item"] < 50 else None}


def pool_with(app, **graphs):
    pool = app.pool("board", governance="democratic")
    for name, graph in graphs.items():
        pool.add(app.add(name, graph))
    return pool


async def test_a_chat_graph_answers_within_the_budget_of_the_calling_task(app):
    replies = ["No.", "40", "null", "Hard to say.", "yes"]
    model = Scripted(script=lambda _: replies.pop(0))
    pool = pool_with(app, ada=create_agent(model, []))

    @app.task(budget={"requests": 1})
    async def twice() -> list[dict[str, str]]:
        return [(await pool.ballot("Ship?", ["yes", "no"])).missing for _ in range(2)]

    async with app.workers():
        assert (await pool.ballot("Ship?", ["yes", "no"])).votes == {"ada": "no"}
        assert (await pool.bidding("a piano")).bids == {"ada": 40}
        assert (await pool.bidding("a harp")).passed == ["ada"]
        unclear = await pool.ballot("Ship?", ["yes", "no"])
        first, second = await twice.submit()
    assert model.calls[0][0].text.endswith('{"question": "Ship?", "options": ["yes", "no"]}')
    assert unclear.missing["ada"].endswith("the graph gave no vote: 'Hard to say.' is not one of ['yes', 'no']")
    assert first == {}
    assert "is used up (requests = 1)" in second["ada"]


async def test_other_graphs_answer_by_their_fields_or_are_named_at_start(app, caplog):
    @entrypoint()
    def first(asked: dict):
        return asked.get("options", [None])[0]

    @entrypoint()
    def shout(text: str):
        return text.upper()

    graphs = {"voter": chain(Voter, judge), "bidder": chain(Bidder, price), "joker": chain(Joke, judge)}
    pool = pool_with(app, **graphs, first=first, shout=shout)
    async with app.workers():
        assert "does not ask bidder, joker, shout, which cannot vote" in caplog.text
        assert (await pool.ballot("Ship?", ["yes", "no"])).votes == {"first": "yes", "voter": "no"}
        unset = await pool.ballot("Wait?", ["yes", "no"])
        assert (await pool.bidding(20)).bids == {"bidder": 40}
        passed = await pool.bidding(90)
    assert (passed.bids, passed.missing) == ({}, {})
    assert unset.missing["voter"].endswith("the graph gave no vote: it has not set the field 'verdict'")
