"""A guest has the last word in a negotiation, so its receipt has the whole terms and everybody's consent."""

from dataclasses import dataclass

import pytest
from msgspec import Struct

from converge.app import App, Member, Table, Turn, negotiate
from converge.guests import guest
from tests.guests.checks import receipt_of, verify


@dataclass
class Terms:
    euros: int
    days: int = 7


class OnlyEuros(Struct, forbid_unknown_fields=True):
    euros: int


class Buyer(Member):
    async def work(self, task):
        return {"move": "accept"} if task.inputs["table"]["offer"] else {"move": "offer", "terms": {"euros": 90}}


def supplier(*turns, kind=Terms):
    app = App()
    script = iter(turns)

    @app.task(name="negotiate")
    async def sell(table: Table[kind]) -> Turn[kind]:
        return next(script)

    return app


async def deal(host, other, *, is_seated=False):
    app = App(host.store)
    acme = app.pool("fleet").add(app.add("acme", "guest")) if is_seated else guest("acme", app)
    parties = [app.add("buyer", Buyer), acme, app.add("boss", Buyer)]

    @app.workflow
    async def buy() -> Table[Terms]:
        return await negotiate("chairs, " * 100, Terms, parties, timeout=30)

    async with host.visit(other, host.invite("acme")), app.workers():
        table = await buy.submit()
        return table, table.agreed and app.tasks.get_task(table.accepted_by[acme.name])


@pytest.mark.parametrize(("is_seated", "first"), [(False, Turn("accept")), (True, Turn("offer", Terms(95)))])
async def test_the_guest_confirms_after_all_others(host, is_seated, first):
    table, last = await deal(host, supplier(first, Turn("accept")), is_seated=is_seated)
    assert table.agreed == (first.terms or Terms(90))
    assert last.result["move"] == "accept"
    assert last.inputs["table"]["offer"] == {"euros": table.agreed.euros, "days": 7}
    assert last.inputs["table"]["accepted_by"].keys() >= {"buyer", "boss"}
    report = verify(host, receipt_of(host, last.id))
    assert f"acme accepted the terms {{'euros': {table.agreed.euros}, 'days': 7}}" in report


@pytest.mark.soak_except("sqlite")
async def test_a_guest_cannot_change_the_terms_in_its_last_word(host):
    table, _ = await deal(host, supplier(Turn("accept"), Turn("offer", Terms(500))))
    assert (table.agreed, table.reason) == (None, "guest:acme did not confirm the deal")


@pytest.mark.soak_except("sqlite")
async def test_a_strict_guest_signs_no_term_that_it_does_not_know(host):
    table, _ = await deal(host, supplier(Turn("accept"), Turn("accept"), kind=OnlyEuros))
    assert table.agreed is None
    assert "unknown field `days`" in table.reason
