"""Pools, auctions, votes, topics and plugins by name, through an app."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass

import pytest

from converge.app import App, Member
from converge.application import _embedded
from converge.coordination.errors import GovernanceUnavailable
from converge.core.tools import tool
from converge.extensions.storage.sqlite import SQLiteStore
from converge.plugins import PluginError, default_manager
from converge.runtime.errors import ConfigError


class Fixed(Member):
    def __init__(self, identity, answer):
        super().__init__(identity)
        self.answer = answer

    async def bid(self, item):
        return self.vote(item, [])

    def vote(self, question, options):
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


def pool_of(*answers, app=None, **policies):
    app = app or App()
    pool = app.pool("p", **policies)
    for name, answer in zip("abcd", answers, strict=False):
        pool.add(app.add(name, Fixed, answer))
    return app, pool


@pytest.mark.quick
@pytest.mark.parametrize(
    ("rules", "sold"),
    [({}, ("b", 9)), ({"reverse": True}, ("a", 4)), ({"second_price": True}, ("b", 4)), ({"reserve_price": 10}, None)],
)
def test_an_auction_ends_once_all_have_bid_passed_or_failed(rules, sold, caplog):
    app, pool = pool_of(4, 9, None, KeyError("price"))
    sale = app.run(pool.auction("lamp", timeout=1000, **rules))
    assert (sale and sale[:2]) == sold
    assert "d cannot answer: KeyError" in caplog.text


@pytest.mark.quick
def test_the_named_governance_decides_in_each_run():
    app, pool = pool_of("yes", "yes", "no", governance="democratic")
    assert [app.run(pool.vote("?", ["yes", "no"], timeout=1000)) for _ in range(2)] == ["yes", "yes"]
    app, pool = pool_of("yes", None, None, governance={"use": "quorum", "quorum": 0.9})
    assert app.run(pool.vote("?", ["yes", "no"], timeout=0.2)) is None


@pytest.mark.parametrize(
    ("policies", "kind", "text"),
    [
        ({}, GovernanceUnavailable, "the pool has no governance"),
        ({"governance": "democrat"}, PluginError, "Did you mean 'democratic'"),
        ({"admission": {"use": "whitelist", "agents": ["x"]}}, ConfigError, "does not admit a"),
    ],
)
def test_a_pool_that_cannot_vote_says_why(policies, kind, text):
    app, pool = pool_of("yes", **policies)
    with pytest.raises(kind, match=text):
        app.run(pool.vote("?", ["yes"]))


def test_the_tasks_of_a_member_belong_to_its_pool():
    app, pool = pool_of()

    @pool.add
    @app.task
    async def one() -> int:
        return 1

    assert app.run(handle := one.submit()) == 1
    assert app.tasks.get_task(handle.id).pool_id == "p"


async def test_a_second_copy_of_a_program_takes_over_its_voters_with_their_identities(tmp_path, monkeypatch):
    monkeypatch.setattr(_embedded, "_STANDBY_SEC", 0.01)
    with SQLiteStore(tmp_path / "s.db") as store:
        scope = {"__file__": str(tmp_path / "shop.py"), "App": App, "store": store}
        old, _ = pool_of("old", app=eval("App(store)", scope), governance="democratic")
        new, pool = pool_of("new", app=eval("App(store)", scope), governance="democratic")
        async with AsyncExitStack() as first:
            await first.enter_async_context(old.workers())
            async with new.workers():
                assert await pool.vote("?", ["old", "new"]) == "old"
                await first.aclose()
                assert await pool.vote("?", ["old", "new"]) == "new"
        assert len(store.get("pool:p")["members"]) == 1


@dataclass
class Order:
    number: int


@pytest.mark.quick
async def test_each_subscriber_gets_each_event_once_and_a_failed_one_again():
    app, seen, failures = App(), asyncio.Queue(), [OSError()]
    orders = app.topic("orders", Order)

    @orders.subscribe(each="machine")
    async def mail(order):
        if order.number == 1 and failures:
            raise failures.pop()
        seen.put_nowait(("mail", order.number))

    @orders.subscribe(each="machine")
    async def audit(order):
        seen.put_nowait(("audit", order.number))

    async with app.workers():
        with pytest.raises(TypeError, match="topic 'orders' cannot carry this event"):
            await orders.publish("text")
        await asyncio.gather(*(orders.publish(Order(number)) for number in range(3)))
        assert sorted([await seen.get() for _ in range(6)]) == [(who, n) for who in ("audit", "mail") for n in range(3)]


@pytest.mark.parametrize("allowed", [["search", "refund"], ["search"]])
def test_agent_provider_tools_and_executor_are_chosen_by_name(allowed):
    called = []

    @tool
    async def search() -> None:
        """Search."""
        called.append("search")

    @tool
    async def refund() -> None:
        """Refund."""
        called.append("refund")

    app = App(executor={"use": "standard", "tool_allowlist": allowed}, transport="store", hooks=["log"])
    replies = [{"tool_calls": [{"name": "search"}]}, {"tool_calls": [{"name": "refund"}]}, "done"]
    support = app.add("support", "llm", provider={"use": "scripted", "replies": replies}, tools=["search", refund])
    with default_manager().override("tool", "search", lambda: search):
        assert app.run(support.ask("Help.")) == "done"
    assert called == allowed


def test_a_misspelt_option_of_a_plugin_is_refused_by_name():
    app = App()
    support = app.add("support", "llm", provider={"use": "scripted", "replies": ["x"]}, tols=[])
    with pytest.raises(PluginError, match=r"(?s)agent support.*tols"):
        app.run(support.ask("Help."))
