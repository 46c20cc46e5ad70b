"""`negotiate` ends with terms that all have accepted within their limits, or with a reason."""

import asyncio
import json
import random
import time
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal

import pydantic
import pytest

from converge.app import App, Member, Table, Turn, negotiate
from converge.dashboard._pages import Pages
from converge.extensions.llm import LLMAgent, ScriptedProvider


@dataclass
class Terms:
    euros: int
    days: int = 7


class Contract(pydantic.BaseModel):
    price: Decimal
    due: date


def move(name, terms=None, say=""):
    return json.dumps({"move": name, "terms": terms, "say": say})


def gives_in(messages):
    return move("offer", {"euros": 80}) if "refused" in messages[-1].content else move("accept", say="SECRET")


def shop(limit=lambda terms: terms.euros <= 100, *, pause=0, **options):
    """Return an app, its workflow, and the tables that its seller has seen."""
    app = App()
    seen = []
    buyer = app.add("buyer", LLMAgent, ScriptedProvider(gives_in))

    @app.task
    async def seller(table: Table[Terms]) -> Turn[Terms]:
        seen.append(table)
        await asyncio.sleep(pause)
        return Turn("offer", Terms(120 - 10 * len(table.turns)), "<b>Oak</b>")

    @app.workflow
    async def buy() -> Table[Terms]:
        return await negotiate("chairs", Terms, [seller, buyer], limits={"buyer": limit}, **options)

    return app, buy, seen


@pytest.mark.guarantee("In negotiate, no party offers")
def test_no_crash_changes_the_deal_or_passes_on_a_refused_move(converge_sandbox):
    app, buy, seen = shop()

    async def scenario():
        async with app:
            table = await buy.submit()
        assert (table.agreed, table.reason, len(table.turns)) == (Terms(100), None, 4)
        assert "SECRET" not in repr(seen)

    converge_sandbox.crash_at_every_step(scenario)


async def test_a_deploy_with_another_limit_changes_only_later_moves(converge_sandbox):
    most = 100
    app, buy, _ = shop(lambda terms: terms.euros <= most, pause=100)
    async with app.workers():
        handle = await buy.submit().stored()
        await asyncio.sleep(110)
    most = 500  # would have allowed the first offer
    async with app.workers():
        assert (await buy.handle(handle.id)).agreed == Terms(100)


async def test_the_dashboard_shows_the_turns_as_text(converge_sandbox):
    app, buy, _ = shop()
    async with app:
        await (handle := buy.options(user="ann").submit())
        page = Pages(app.tasks.store).render("task", {"id": handle.id})
    assert "seller offered euros: 120, days: 7, and said: &lt;b&gt;Oak" in page
    assert "buyer offered euros: 80, days: 7." in page  # with the default that the model has left out
    assert page.count("Refused, and not passed on") == 1
    assert "All agreed on euros: 100, days: 7." in page


async def never(terms):
    return False


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"limit": never}, "buyer left: these terms are beyond"),
        ({"limit": lambda terms: "too dear"}, "neither True nor False"),
        ({"limit": lambda terms: terms.dollars < 5}, "limit has failed with AttributeError"),
        ({"rounds": 1}, "no agreement in 1 round"),
        ({"timeout": 15, "pause": 10}, "seller did not answer: timed out"),
    ],
)
async def test_it_says_why_there_is_no_deal(converge_sandbox, options, reason):
    app, buy, _ = shop(**options)
    async with app:
        table = await buy.submit()
    assert table.agreed is None
    assert reason in table.reason


@pytest.mark.soak_except("False-20-20", "True-500-100")
@pytest.mark.parametrize(("own", "ends_after"), [(20, 20), (500, 100)])
@pytest.mark.parametrize("is_date", [False, True])
async def test_the_earlier_of_a_partys_deadline_and_the_timeout_applies(converge_sandbox, own, ends_after, is_date):
    app = App()

    @app.task
    async def slow(table: Table[Terms]) -> Turn[Terms]:
        await asyncio.Future()

    other = app.add("other", Agreeable)
    async with app:
        began = time.time()
        deadline = datetime.fromtimestamp(began + own, UTC) if is_date else own
        table = await negotiate("a desk", Terms, [slow.options(deadline=deadline), other], timeout=100)
        assert time.time() - began == pytest.approx(ends_after, abs=10)
    assert "slow did not answer" in table.reason


class Agreeable(Member):
    async def work(self, task):
        assert task.inputs["table"]["speaker"] == self.name
        return {"move": "accept"}


@pytest.mark.quick
@pytest.mark.parametrize("terms", [False, 0, "", Terms(1), Contract(price=Decimal("9.50"), due=date(2027, 1, 2))])
async def test_terms_keep_their_type_among_all_kinds_of_parties(converge_sandbox, terms):
    app = App()
    kind = type(terms)
    member = app.add("member", Agreeable)
    model = app.add("model", LLMAgent, ScriptedProvider(lambda _: move("accept")))

    @app.task
    async def first(table: Table[kind]) -> Turn[kind]:
        return Turn("offer", terms)

    @app.workflow
    async def owner(table: Table[kind]) -> Turn[kind]:
        return await table.ask(model, kind, limit=lambda offered: offered == terms)

    @app.workflow
    async def both() -> list[kind]:
        tables = await asyncio.gather(*(negotiate("it", kind, [first, other]) for other in (member, owner)))
        return [table.agreed for table in tables]

    async with app:
        assert await both.submit() == [terms, terms]


async def test_terms_of_another_type_never_reach_the_table(converge_sandbox):
    app = App()
    member = app.add("member", Agreeable)

    @app.task
    async def vague(table: Table[str]) -> Turn[str]:
        return Turn("offer", "cheap")

    async with app:
        table = await negotiate("a price", int, [vague, member])
    assert table.offer is None
    assert table.reason.startswith("vague left: its answer is no turn")


@pytest.mark.guarantee("In negotiate, no party offers")
async def test_whatever_models_say_a_deal_has_everybodys_consent_within_their_limits(converge_sandbox):
    chance = random.Random(1)

    def anything(_):
        name = chance.choices(["offer", "accept", "comment", "leave"], [8, 20, 3, 1])[0]
        return move(name, chance.choice([None, chance.randrange(8)]))

    app = App()
    limits = {"a": lambda price: price <= 5, "b": lambda price: price >= 2, "c": lambda price: price != 4}
    parties = [app.add(name, LLMAgent, ScriptedProvider(anything)) for name in limits]
    async with app:
        tables = [await negotiate("a price", int, parties, limits=limits) for _ in range(60)]
    assert 3 < sum(table.agreed is not None for table in tables) < 57
    for table in tables:
        offer = None
        consent = {}
        for name, turn in table.turns:
            offer = turn.terms if turn.move == "offer" else offer
            if turn.move in ("offer", "accept"):
                assert limits[name](offer)
                consent[name] = offer
        assert (table.agreed is None) != (table.reason is None)
        assert table.agreed is None or consent == dict.fromkeys(limits, table.agreed)


@pytest.mark.parametrize(
    ("wrong", "error"),
    [
        ({"limits": {"byer": bool}}, "Did you mean 'buyer'"),
        ({"limits": {"buyer": 100}}, "must be a function"),
        ({"limits": {"buyer": None}}, "must be a function"),
        ({"parties": ["buyer", "seller"]}, "a party is a task function"),
        ({"parties": []}, "two or more"),
        ({"rounds": 0}, "rounds must be"),
        ({"timeout": 0}, "timeout must be"),
        ({"about": None}, "must be a text"),
    ],
)
async def test_wrong_arguments_are_refused_before_any_turn(wrong, error):
    app, _, _ = shop()
    arguments = {"about": "chairs", "kind": Terms, "parties": [app.agents["seller"], app.agents["buyer"]]}
    with pytest.raises((TypeError, ValueError), match=error):
        await negotiate(**arguments | wrong)
