"""A session hands the fields in `keep` to its next turn, with Pydantic AI, the Agents SDK and any other adapter."""

import asyncio
import sqlite3
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from types import SimpleNamespace
from typing import TypedDict

import agents
import pydantic_ai
import pytest
from pydantic import BaseModel, SecretStr

from converge.adapters import AgentSteps, ToolTraits
from converge.app import App, TaskFailed, Worker
from converge.coordination.approvals import Approvals
from converge.extensions.llm import MemoryWindow
from converge.extensions.llm.adapters import Conversation, KeptFields
from converge.plugins import PluginOptionsError
from converge.runtime.errors import ConfigError
from tests.agent_contract.desk import Desk
from tests.agent_contract.test_histories import stop
from tests.chat.pages import assemble, events_in, question, serving
from tests.mcp.conftest import eventually

OPTIONS = {"pydantic-ai": "deps", "openai-agents": "context"}


@dataclass
class Cart:
    orders: list[int] = field(default_factory=list)
    latest: int = 0
    day: date | None = None
    token: SecretStr | None = None


class CartModel(BaseModel):
    orders: list[int] = []
    latest: int = 0


class CartDict(TypedDict):
    orders: list[int]
    latest: int


class Shop:
    """An agent whose tools change a cart. `seen` has the fields as each call of `look` has found them."""

    def __init__(self, desk, framework):
        self.desk = desk
        self.framework = framework
        self.seen = []
        self.is_broken = True

    def add(self, make=lambda task: Cart(), keep=("orders", "latest"), *, kind=None, **options):
        context_type = pydantic_ai.RunContext if self.framework == "pydantic-ai" else agents.RunContextWrapper

        def fields(context):
            cart = getattr(context, OPTIONS[self.framework])
            return cart if isinstance(cart, dict) else vars(cart)

        async def add(context: context_type, order: int) -> None:
            fields(context)["orders"].append(order)
            fields(context)["latest"] = order

        async def look(context: context_type, order: int) -> None:
            cart = fields(context)
            self.seen.append(([*cart["orders"]], cart["latest"]))

        async def close(order: int) -> None:
            pass

        async def ship(order: int) -> None:
            await asyncio.Event().wait()

        async def log_in(context: context_type, order: int) -> None:
            fields(context).update(token=SecretStr("hunter2"), latest=order)

        async def fill(context: context_type, order: int) -> None:
            fields(context)["orders"] = fields(context)["latest"] = "x" * order

        async def crash(context: context_type, order: int) -> None:
            if order:
                fields(context)["latest"] = order
            if self.is_broken:
                raise ValueError("the till is broken")

        agent = self.desk.build(self.framework, [add, look, close, ship, log_in, fill, crash])
        if self.framework == "openai-agents":
            agent.tools[-1] = agents.function_tool(crash, failure_error_function=None)
        elif kind is not None:
            agent = pydantic_ai.Agent(agent.model, deps_type=kind, toolsets=agent.toolsets)
        options |= {OPTIONS[self.framework]: make, "keep": keep}
        return self.desk.app.add("shop", agent, retries=0, **options)


@pytest.fixture
def desk():
    with Desk() as desk:
        yield desk


@pytest.fixture(params=OPTIONS)
def shop(request, desk):
    return Shop(desk, request.param)


def stored(app):
    store = app.tasks.store
    return str([store.get(key) for key in store.list("")])


async def approve_after_parking(desk, handle):
    await eventually(Approvals(desk.app.tasks.store).waiting)
    (request,) = Approvals(desk.app.tasks.store).waiting()
    await desk.answer(handle, {"id": request.id})
    await handle


@pytest.mark.parametrize("make", [Cart, CartModel, lambda: {"orders": [], "latest": 0}], ids=["class", "model", "dict"])
async def test_only_the_named_fields_reach_the_next_turn_of_the_same_session(desk, shop, make):
    agent = shop.add(lambda task: make(), ["orders"])
    async with desk.app:
        await agent.options(session="ann").ask("add:1")
        await agent.options(session="ann").ask("add:2")
        await agent.ask("add:3")
        for options in ({"session": "ann"}, {"session": "bob"}, {}):
            await agent.options(**options).ask("look:0")
    assert shop.seen == [([1, 2], 0), ([], 0), ([], 0)]


async def test_a_first_value_is_handed_on_with_its_type(desk, shop):
    carts = []

    def make(task):
        carts.append(Cart(day=date(2030, 1, len(carts) + 1)))
        return carts[-1]

    chat = shop.add(make, ["day"]).options(session="s")
    async with desk.app:
        await chat.ask("hello")
        await chat.ask("hello")
    assert [cart.day for cart in carts] == [date(2030, 1, 1)] * 2


async def test_a_replay_makes_no_change_twice_and_can_set_a_field_back(desk, shop):
    chat = shop.add().options(session="s")
    async with desk.app:
        await chat.ask("add:1")
        await approve_after_parking(desk, chat.submit("add:2 close:0 look:0 add:1"))
        await chat.ask("look:0")
    assert shop.seen == [([1, 2], 2), ([1, 2, 1], 1)]


async def test_a_stop_and_a_failure_undo_nothing(desk, shop):
    chat = shop.add().options(session="s")
    async with desk.app:
        await stop(desk, chat.submit("add:1 ship:0"), "done", "running")
        with pytest.raises(TaskFailed, match="the till is broken"):
            await chat.ask("look:0 add:2 crash:9")
        await chat.ask("look:0")
    assert shop.seen == [([1], 1), ([1, 2], 9)]


async def test_the_retry_of_an_old_turn_does_not_take_back_a_later_change(desk, shop):
    agent = shop.add()
    chat = agent.options(session="s")
    async with desk.app:
        failed = chat.submit("add:1 crash:0")
        with pytest.raises(TaskFailed):
            await failed
        await chat.ask("add:2")
        shop.is_broken = False
        await agent.handle(desk.app.tasks.requeue(failed.id))
        await chat.ask("look:0")
    assert shop.seen == [([1, 2], 2)]


def test_an_edit_and_a_regeneration_undo_nothing(desk, shop):
    agent = shop.add()
    with serving(SimpleNamespace(app=desk.app, agent=agent)) as mount:
        page = mount(user=lambda request: "ann", may_approve=[], rewind=True)
        message = question("add:1")
        assemble(events_in(page.post(message)))
        assemble(events_in(page.post(message, trigger="regenerate-message")))
        assemble(events_in(page.post(question("look:0") | {"id": message["id"]})))
    assert shop.seen == [([1, 1], 1)]


async def test_the_change_of_a_hook_stays_after_an_answer_and_after_a_stop(desk):
    class Counting(agents.RunHooks):
        async def on_agent_start(self, context, agent):
            context.context.latest += 1

        async def on_agent_end(self, context, agent, output):
            context.context.latest += 10

    shop = Shop(desk, "openai-agents")
    chat = shop.add(hooks=Counting()).options(session="s")
    async with desk.app:
        await approve_after_parking(desk, chat.submit("close:0"))
        await stop(desk, chat.submit("ship:0"), "running")
        await chat.ask("look:0")
    assert shop.seen == [([], 13)]


async def test_the_change_of_a_delegate_stays_after_a_stop(desk):
    agent = pydantic_ai.Agent(desk.build("pydantic-ai").model, deps_type=Cart)
    is_shipping = asyncio.Event()
    carts = []

    @agent.tool(durable=False)
    async def delegate(context: pydantic_ai.RunContext[Cart], order: int) -> str:
        return (await agent.run(f"add:{order} ship:0", deps=context.deps)).output

    @agent.tool
    async def add(context: pydantic_ai.RunContext[Cart], order: int) -> None:
        context.deps.latest = order

    @agent.tool_plain
    async def ship(order: int) -> None:
        is_shipping.set()
        await asyncio.Event().wait()

    def make(task):
        carts.append(Cart())
        return carts[-1]

    chat = desk.app.add("shop", agent, deps=make, keep=["latest"]).options(session="s")
    async with desk.app:
        handle = chat.submit("delegate:7")
        await eventually(is_shipping.is_set)
        handle.cancel()
        await chat.ask("hello")
    assert carts[-1].latest == 7


def make_cart(task) -> Cart:
    return Cart()


@pytest.mark.parametrize(
    ("make", "keep", "reason"),
    [
        (Cart(), ["orders"], "each task needs its own"),
        (None, ["orders"], "each task needs its own"),
        (make_cart, "orders", "keep: expected list"),
        (make_cart, "", "keep: expected list"),
        (make_cart, [1], "expected str"),
        (make_cart, ["order"], "has no field 'order'; its fields are orders, latest, day, token"),
    ],
    ids=["shared", "absent", "text", "empty text", "number", "unknown"],
)
async def test_the_start_refuses_what_cannot_be_kept(desk, shop, make, keep, reason):
    async def start():
        shop.add(make, keep, kind=None if make is None else Cart)
        async with desk.app:
            pass

    with pytest.raises((ConfigError, PluginOptionsError), match=reason):
        await start()


def test_an_adapter_that_passes_on_a_bare_name_is_refused():
    with pytest.raises(ConfigError, match="a list of the names"):
        KeptFields("orders", "state")


@pytest.mark.parametrize("kind", [CartModel, CartDict])
def test_the_fields_of_a_model_and_of_a_typed_dict_are_known(kind):
    with pytest.raises(ConfigError, match="its fields are orders, latest"):
        KeptFields(["order"], "state", kind=kind)


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda task: Cart(token=SecretStr("hunter2")), r"cannot store \w+\.token"),
        (lambda task: {"token": sqlite3.Connection.__new__(sqlite3.Connection)}, r"cannot store \w+\.token"),
        (lambda task: {}, "keep names 'token', but .* has no such field"),
    ],
    ids=["secret", "client", "missing"],
)
async def test_a_field_that_cannot_be_kept_fails_the_turn_before_the_model_is_asked(desk, shop, make, reason):
    chat = shop.add(make, ["token"]).options(session="s")
    async with desk.app:
        with pytest.raises(TaskFailed, match=reason):
            await chat.ask("hello")
        assert "hunter2" not in stored(desk.app)
    assert desk.prompt == []


async def test_a_secret_from_a_tool_fails_its_turn_and_the_other_fields_stay(desk, shop):
    chat = shop.add(keep=["token", "latest"]).options(session="s")
    async with desk.app:
        with pytest.raises(TaskFailed, match=r"^keep cannot store \w+\.token"):
            await chat.ask("log_in:7 look:0")
        await chat.ask("look:0")
        assert "hunter2" not in stored(desk.app)
    assert shop.seen == [([], 7)]


async def test_fields_that_are_too_large_together_fail_only_their_turn(desk, shop):
    chat = shop.add().options(session="s")
    async with desk.app:
        with pytest.raises(TaskFailed, match="exceed 1 MiB"):
            await chat.ask("fill:600000")
        await chat.ask("look:0")
    assert shop.seen == [([], 0)]


@pytest.mark.parametrize("shared", [Cart, lambda: {"orders": [], "latest": 0}], ids=["class", "dict"])
async def test_a_function_that_returns_one_object_gives_no_session_the_values_of_another(desk, shop, shared):
    cart = shared()
    agent = shop.add(lambda task: cart)
    async with desk.app:
        await agent.options(session="ann").ask("add:1")
        with pytest.raises(TaskFailed, match="each task needs its own"):
            await agent.options(session="bob").ask("look:0")
    assert shop.seen == []


async def test_a_value_that_no_longer_fits_its_type_fails_the_turn_and_is_not_lost(desk, shop):
    @dataclass
    class Deployed:
        orders: list[date] = field(default_factory=list)
        latest: int = 0

    kinds = [Cart, Deployed, Cart]
    chat = shop.add(lambda task: kinds.pop(0)()).options(session="s")
    async with desk.app:
        await chat.ask("add:4711")
        with pytest.raises(TaskFailed, match=r"\.orders no longer fits its type") as failed:
            await chat.ask("look:0")
        await chat.ask("look:0")
    assert "4711" not in failed.value.reason
    assert shop.seen == [([4711], 4711)]


async def test_a_new_field_without_a_default_is_named(desk, shop):
    @dataclass
    class Item:
        name: str

    @dataclass
    class CountedItem:
        name: str
        count: int

    def cart_with(item):
        kind = make_dataclass("Cart", [("orders", list), ("latest", int), ("item", type(item))])
        return kind([], 0, item)

    carts = [cart_with(Item("tea")), cart_with(CountedItem("tea", 1))]
    chat = shop.add(lambda task: carts.pop(0), keep=["item"]).options(session="s")
    async with desk.app:
        await chat.ask("look:0")
        with pytest.raises(TaskFailed, match="give the field 'count' a default"):
            await chat.ask("look:0")


async def test_a_renamed_field_fails_the_turn_until_both_names_are_kept(desk, shop, tmp_path):
    async def deploy(keep, request):
        desk.app = App(url)
        chat = shop.add(keep=keep).options(session="s")
        async with desk.app.workers():
            await chat.ask(request)

    url = f"sqlite:{tmp_path}/shop.db"
    await deploy(["orders"], "add:1")
    with pytest.raises(TaskFailed, match="has kept 'orders', which 'latest' may have replaced; keep both"):
        await deploy(["latest"], "look:0")
    await deploy(["orders", "latest"], "look:0 add:2")
    await deploy(["latest"], "look:0")
    assert shop.seen == [([1], 0), ([], 2)]


class Counter(Worker):
    """The worker of a stranger's adapter, as the reference describes it."""

    durable = True

    def __init__(self, identity):
        super().__init__(identity)
        self.kept = KeptFields(["latest"], "state", kind=Cart)

    async def work(self, task):
        state = Cart()

        async def count(_is_approved):
            state.latest += 1
            return {}

        chat = await Conversation.load(task, MemoryWindow(), hidden=())
        async with self.kept.turn(task, state) as changes:
            await chat.begin()
            outcome = await AgentSteps().use(ToolTraits("count"), {}, key="1").run(changes.recording(count))
            changes.restore(outcome.value)
            await changes.save_kept()
            await chat.save("Counted.", {})
        return state.latest


async def test_another_adapter_keeps_fields_with_public_names():
    app = App("memory")
    chat = app.add("counter", Counter).options(session="s")
    async with app:
        assert [await chat.ask("Count.") for _ in range(2)] == [1, 2]
