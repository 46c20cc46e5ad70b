"""An LLMAgent votes and bids when its pool asks."""

import pytest

from converge.app import App, answer_validator
from converge.core.decisions import Vote
from converge.core.task import Task
from converge.extensions.llm import Budget, DecisionRules, LLMAgent
from tests.llm.agent.conftest import Model, TextModel, calls
from tests.llm.answers import BIDS, NO_BIDS, NO_VOTES, VOTES, question


def pool_with(model, kind=LLMAgent, **options):
    app = App("memory")
    pool = app.pool("board", governance="democratic")
    pool.add(app.add("ada", kind, model, **options))
    return app, pool


def test_a_near_miss_is_read_and_anything_else_refused():
    for options, answer, meant in [*VOTES, *((None, *each) for each in BIDS)]:
        assert repr(answer_validator(question(options))(answer)) == repr(meant)
    for options, answer in [*NO_VOTES, *((None, each) for each in NO_BIDS)]:
        with pytest.raises(ValueError, match=r"is not one of|is neither a number"):
            answer_validator(question(options))(answer)
    assert answer_validator(Task(objective="Summarize.", evaluator="vote", outputs={"type": "string"})) is None


@pytest.mark.parametrize("kind", [Model, TextModel])
async def test_it_gets_the_question_and_a_near_miss_costs_no_call(kind):
    model = kind("No.", '{"result": "40"}', "null")
    app, pool = pool_with(model)
    async with app.workers():
        assert (await pool.ballot("Ship 1.0?", ["yes", "no"])).votes == {"ada": "no"}
        assert (await pool.bidding("a piano")).bids == {"ada": 40}
        assert (await pool.bidding("a harp")).passed == ["ada"]
    assert len(model.shown) == 3
    assert "Ship 1.0?" in str(model.shown[0])


async def test_an_unclear_answer_is_corrected_and_then_fails_by_name():
    model = Model("Yes and no.", "yes", "Perhaps.", "Perhaps.", '{"result": null}', "I lack the facts.")
    app, pool = pool_with(model)
    async with app.workers():
        assert await pool.vote("Ship?", ["yes", "no"]) == "yes"
        unclear, unable = [await pool.ballot("Ship?", ["yes", "no"]) for _ in range(2)]
    assert "is not one of ['yes', 'no']" in model.shown[1][-1].content
    assert "'Perhaps.' is not one of" in unclear.missing["ada"]
    assert unable.missing == {"ada": "failed: the model cannot do it: I lack the facts."}


async def test_a_vote_spends_from_the_budget_of_the_calling_task():
    app, pool = pool_with(model := Model("yes", "yes"))

    @app.task(budget={"requests": 1})
    async def twice() -> list[dict[str, str]]:
        return [(await pool.ballot("Ship?", ["yes", "no"])).missing for _ in range(2)]

    async with app.workers():
        first, second = await twice.submit()
    assert (first, model.calls) == ({}, 1)
    assert "is used up (requests = 1)" in second["ada"]


async def test_votes_and_bids_are_on_the_bill_of_the_user_who_has_asked():
    app, pool = pool_with(Model("yes", '{"result": "40"}'))

    @app.task
    async def consult() -> None:
        await pool.ballot("Ship?", ["yes", "no"])
        await pool.bidding("a piano")

    async with app.workers():
        await consult.options(user="ann", tenant="acme").submit()
    [row] = app.usage(by=["user", "tenant", "agent"])
    assert (row["user"], row["tenant"], row["agent"], row["requests"]) == ("ann", "acme", "ada", 2)


async def test_an_agent_whose_own_budget_is_used_up_says_so_at_once():
    app, pool = pool_with(Model("yes"), budget=Budget(requests=1))
    async with app.workers():
        assert await pool.vote("Ship?", ["yes", "no"]) == "yes"
        assert (await pool.ballot("Ship?", ["yes", "no"])).missing == {
            "ada": "failed: the budget of requests is used up"
        }


async def test_a_model_that_chooses_its_tasks_is_still_asked():
    app, pool = pool_with(model := Model("no"), rules=DecisionRules(["ClaimTask"]))
    async with app.workers():
        assert await pool.vote("Ship?", ["yes", "no"]) == "no"
    assert model.calls == 1


async def test_a_model_that_is_offered_the_decisions_gets_the_message():
    def poll_in(messages):
        return messages[-1].content.split('"')[3]

    model = Model(
        lambda messages: calls(("Vote", {"vote_id": poll_in(messages), "option": "no"})),
        lambda messages: calls(("SubmitBid", {"auction_id": poll_in(messages), "amount": 7})),
    )
    app, pool = pool_with(model, rules=DecisionRules(["Vote", "SubmitBid"]))
    async with app.workers():
        ballot, bidding = await pool.ballot("Ship?", ["yes", "no"]), await pool.bidding("a piano")
    assert (ballot.votes, bidding.bids) == ({"ada": "no"}, {"ada": 7})
    assert model.shown[0][-1].content == f'{{"ballot":"{ballot.id}","question":"Ship?","options":["yes","no"]}}'


async def test_a_subclass_with_its_own_decide_gets_the_message():
    class Stubborn(LLMAgent):
        async def decide(self, messages, tasks):
            return [Vote(each.payload["ballot"], "no") for each in messages]

    app, pool = pool_with(Model(), Stubborn)
    async with app.workers():
        assert await pool.vote("Ship?", ["yes", "no"]) == "no"
