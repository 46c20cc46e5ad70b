"""Which needs there are, and when a receiver is told of them. In virtual time."""

import asyncio
import time
from contextlib import AsyncExitStack

import pytest

from converge.app import App, Need, report_spending
from converge.coordination.approvals import Approvals
from converge.core.task import Task
from converge.extensions.llm import Blocked, LLMAgent, ScriptedProvider
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import StoreView, unreadable_records
from converge.network.nodes import AgentStatus, NodeDirectory, NodeRecord
from converge.ops import Operator
from converge.plugins import Feature, default_manager
from tests.core.app.workflows.durable_programs import virtual

SECRET = "hunter2"


class Shop:
    """An app whose receiver keeps its notices."""

    def __init__(self, store=None, **alerts):
        self.store = store or MemoryStore()
        self.app = app = App(self.store)
        app._tables["alerts"] = alerts
        self.notices = []
        self.refuses = lambda _need: False

        @app.on_need
        async def page(need: Need) -> None:
            if self.refuses(need):
                raise ConnectionError("the pager is down")
            self.notices.append(need)

        @app.step(approval=True)
        async def pay(card: str) -> None: ...

        @app.workflow
        async def refund(card: str) -> None:
            await pay(card)

        @app.workflow
        async def order(card: str) -> None:
            await refund.submit(card)

        @app.task
        async def export(card: str) -> None:
            raise KeyError(card)

        self.order = order
        self.export = export

    async def told_within(self, seconds):
        before = len(self.notices)
        await asyncio.sleep(seconds)
        return [("" if need.is_open else "Resolved: ") + need.text for need in self.notices[before:]]

    def kinds(self):
        return [need.kind for need in StoreView(self.store).needs()]


@pytest.mark.quick
@virtual
async def test_a_need_is_told_once_and_resolved_without_a_customers_data():
    shop = Shop(dashboard="https://dash.example/")
    private = {"user": SECRET, "session": SECRET, "key": SECRET}
    async with shop.app.workers():
        shop.order.options(**private).submit(SECRET)
        failed = shop.export.options(**private).submit_many([SECRET] * 3)
        told = ["3 tasks of export failed: KeyError.", "refund needs approval for pay."]
        assert await shop.told_within(300) == ["3 tasks of export failed so far: KeyError.", told[1]]
        assert SECRET not in repr([shop.store.get(key) for key in shop.store.list("alert")])
        assert [*unreadable_records(shop.store)] == []
        approval = shop.notices[1]
        assert approval.link == f"https://dash.example/#/approvals?id={approval.id}"
        Approvals(shop.store).approve(approval.id, by="ann")
        shop.app.tasks.forget_work(handle.id for handle in failed)
        assert await shop.told_within(60) == [f"Resolved: {text}" for text in told]
    assert SECRET not in repr(shop.notices)
    assert shop.store.list("alert:") == []


class CountingStore(MemoryStore):
    """Counts the records of alerts that are read."""

    reads = 0

    def get_versioned(self, key):
        self.reads += key.startswith("alert:")
        return super().get_versioned(key)

    def changes(self, cursor=None, prefix=""):
        cursor, changes = super().changes(cursor, prefix)
        self.reads += len(changes) if prefix.startswith("alert:") else 0
        return cursor, changes


@virtual
async def test_the_record_of_a_need_that_stays_is_not_read_again_and_a_damaged_one_is_replaced(caplog):
    shop = Shop(CountingStore())
    async with shop.app.workers():
        shop.order.submit("a")
        assert await shop.told_within(60) == ["refund needs approval for pay."]
        reads = shop.store.reads
        assert await shop.told_within(60) == []
        assert shop.store.reads == reads > 0

        (key,) = shop.store.list("alert:")
        shop.store.put(key, "damaged")
        assert await shop.told_within(60) == ["refund needs approval for pay."]
    assert f"deleting the damaged record {key}" in caplog.text


@virtual
async def test_new_failures_of_a_known_cause_are_told_at_most_once_an_hour():
    shop = Shop(interval_sec=300)
    async with shop.app.workers():
        shop.export.submit("a")
        assert await shop.told_within(400) == ["1 task of export failed so far: KeyError."]
        shop.export.submit("b")
        assert await shop.told_within(3_000) == []
        assert await shop.told_within(4_500) == ["2 tasks of export failed so far: KeyError."]


@virtual
async def test_what_a_deploy_can_cause_waits_and_a_name_stays_text():
    shop = Shop()
    async with shop.app.workers():
        shop.app.tasks.submit(Task("brief", required_capabilities=["import"]))
        shop.app.tasks.submit(Task("odd", required_capabilities=["<!channel> @all"]))
        shop.app.tasks.submit(Task("behind", required_capabilities=["export"], depends_on=["odd"]))
        assert await shop.told_within(100) == []
        shop.app.tasks.cancel_task("brief")
        assert await shop.told_within(100) == ["??channel? ?all has 1 task stuck: no running agent can do it."]


@virtual
async def test_a_receiver_that_was_down_misses_nothing_and_one_bad_notice_holds_up_no_other():
    shop = Shop()
    shop.refuses = lambda _need: True
    async with shop.app.workers():
        orders = shop.order.submit_many([*"abcde"])
        failed = shop.export.submit("a")
        await asyncio.sleep(60)
        assert "alerts" in shop.kinds()
        shop.app.tasks.forget(failed.id)
        await asyncio.sleep(60)
        shop.refuses = lambda need: need.kind == "approval"
        told = "1 task of export failed: KeyError."
        assert await shop.told_within(120) == [told.replace("failed:", "failed so far:"), f"Resolved: {told}"]
        shop.refuses = lambda _need: False
        assert len(await shop.told_within(60)) == len(orders)
        assert "alerts" not in shop.kinds()


@virtual
async def test_one_of_three_workers_tells_and_another_takes_over():
    store = MemoryStore()
    first, *others = (Shop(store) for _ in range(3))
    async with AsyncExitStack() as stack:
        async with first.app.workers():
            await asyncio.sleep(1)
            for shop in others:
                await stack.enter_async_context(shop.app.workers())
            failed = first.export.submit("a")
            assert len(await first.told_within(60)) == 1
        first.app.tasks.forget(failed.id)
        await asyncio.sleep(90)
    assert [need.is_open for shop in others for need in shop.notices] == [False]


@virtual
async def test_a_schedule_that_has_stopped_is_a_need_unless_it_is_paused():
    shop = Shop(settle_sec=0)

    async def hang() -> None:
        await asyncio.sleep(10_000)

    async def tick() -> None: ...

    shop.app.every(60, concurrency=1)(hang)
    shop.app.every(60)(tick)
    shop.app.every(60, name="rest")(tick)
    Operator(shop.store).pause(name="rest")
    async with shop.app.workers():
        assert await shop.told_within(170) == []
        told = "The schedule of hang has missed 3 or more times: its last task has not ended."
        assert await shop.told_within(300) == [told]
    shop.export.schedule(SECRET).set(60, "a")
    await asyncio.sleep(200)
    texts = [need.text for need in StoreView(shop.store).needs()]
    assert "The schedule of tick has missed 3 or more times: no worker runs it." in texts
    assert "Stored schedules of export have missed 3 or more times." in texts


@virtual
async def test_an_agent_that_burns_money_is_a_need_for_an_hour():
    shop = Shop(money_per_hour=20, interval_sec=120)

    @shop.app.task
    async def writer(money: float) -> None:
        report_spending(1, 1, money, model="m")

    async with shop.app.workers():
        writer.submit(15)
        assert await shop.told_within(200) == []
        writer.submit(15)
        told = "writer has spent 30.00 in the last hour; money_per_hour is 20."
        assert await shop.told_within(200) == [told]
        assert await shop.told_within(4_000) == [f"Resolved: {told}"]


@virtual
async def test_a_blocked_question_is_no_need():
    shop = Shop()

    async def screen(question):
        raise Blocked("No.")

    desk = shop.app.add("desk", LLMAgent, ScriptedProvider([]), check_question=screen)
    async with shop.app.workers():
        desk.submit("Hello")
        assert await shop.told_within(60) == []
    assert StoreView(shop.store).counts()["declined"] == 1


def test_heartbeats_and_features_add_needs_and_a_broken_feature_hides_none(monkeypatch):
    plugins = default_manager().copy()
    plugins.override("feature", "stock", Feature(needs=lambda view: [Need(kind="stock", id="tea", text="Buy tea.")]))
    plugins.override("feature", "broken", Feature(needs=lambda view: [{}[SECRET]]))
    monkeypatch.setattr("converge.inspection._needs.default_manager", lambda: plugins)
    store = MemoryStore()
    agent = AgentStatus("a" * 64, "desk", "Agent", last_error=SECRET, transport_down_since=time.time())
    NodeDirectory(store).write(NodeRecord("n", "web-1", 1, 0, "0.5.0", (agent,), deaths=3, last_signal="SIGKILL"))
    view = StoreView(store)
    assert [need.text for need in view.needs()] == [
        "The agent desk cannot work.",
        "A process on web-1 has died 3 times in 10 minutes, last with SIGKILL.",
        "The transport is down for 1 of 1 agents, so they get no messages.",
        "The feature broken cannot list its needs: KeyError.",
        "Buy tea.",
    ]
    gauges = {sample.labels[0][1]: sample.value for sample in view.samples() if sample.name == "converge_needs"}
    assert (gauges["stock"], gauges["approval"]) == (1, 0)


async def test_the_sandbox_tells_nobody(converge_sandbox):
    shop = Shop()
    async with shop.app.workers():
        shop.export.submit("a")
        assert await shop.told_within(60) == []


def test_a_receiver_takes_one_argument():
    with pytest.raises(TypeError, match="must take one argument"):
        App().on_need(lambda: None)
