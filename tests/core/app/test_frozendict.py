"""A `frozendict` goes wherever a mapping does."""

from collections.abc import Mapping
from datetime import date

from converge.app import App


async def test_it_arrives_as_it_was_sent():
    app = App("memory")

    @app.task(budget=frozendict(requests=1))
    async def counts(given: Mapping[str, int]) -> Mapping[str, int]:
        return given

    @app.task
    async def days(given: Mapping[str, date]) -> Mapping[str, date]:
        return given

    async with app:
        for function, given in [(counts, frozendict(a=1)), (days, frozendict(a=date(2030, 1, 1)))]:
            plan = frozendict(requests=1, per="month")
            result = await function.options(user="ann", budget=plan).submit(given)
            assert (type(result), result) == (frozendict, given)
