"""A remote agent votes and bids when its pool asks."""

import pytest

from converge.a2a._parts import from_parts
from converge.app import App
from tests.integrations.a2a.remote_agent import serving

pytestmark = pytest.mark.quick


async def test_it_votes_and_bids_and_fails_by_name():
    async with serving() as remote:
        remote.orders = ["No.", "40", "null", "null", "ask"]
        app = App("memory")
        pool = app.pool("board", governance="democratic")
        pool.add(app.add("far", "a2a", url=remote.url))

        @app.task(budget={"requests": 1})
        async def limited() -> dict[str, str]:
            return (await pool.ballot("Ship?", ["yes", "no"])).missing

        async with app.workers():
            assert (await pool.ballot("Ship?", ["yes", "no"])).votes == {"far": "no"}
            assert (await pool.bidding("a piano")).bids == {"far": 40}
            assert (await pool.bidding("a harp")).passed == ["far"]
            null, asking = [(await pool.ballot("Ship?", ["yes", "no"])).missing["far"] for _ in range(2)]
            assert "cannot enforce the budget" in (await limited.submit())["far"]
    assert from_parts(remote.started[0].parts[1:]) == {"question": "Ship?", "options": ["yes", "no"]}
    assert null == "failed: the remote agent gave no vote: 'null' is not one of ['yes', 'no']"
    assert asking == "failed: the remote agent gave no vote, but asked 'Which size?'"
