"""An agent has the same deps, outputs and history as on its own, also after it has waited."""

import asyncio
import sqlite3
from contextlib import asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, field
from decimal import Decimal
from functools import partial

import pytest
from pydantic import BaseModel
from pydantic_ai import (
    BinaryContent,
    CallDeferred,
    DeferredToolRequests,
    ModelHTTPError,
    ModelRetry,
    RunContext,
    TextOutput,
)

from converge.app import App, TaskFailed
from converge.extensions.llm import LLMAgent, MemoryWindow, ScriptedProvider
from converge.pydantic_ai import durable
from tests.integrations.pydantic_ai.shop import Shop, record_of


class Item(BaseModel):
    name: str
    price: Decimal


class Notes:
    def __init__(self):
        self.seen = set()
        self.draft = "none"


@dataclass
class Cart:
    items: list[Item] = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    notes: Notes = field(default_factory=Notes)
    database: sqlite3.Connection | None = None
    anything: object = None


TEA = Item(name="tea", price="1.10")


def fill(cart):
    cart.items.append(TEA)
    cart.counts["tea"] = cart.counts.get("tea", 0) + 1
    cart.notes.seen.add("tea")
    vars(cart.notes).pop("draft", None)


async def across_a_wait(change, deps):
    """Return the deps that a tool finds after two calls of `change` and a deferred call, which parks the task."""
    app, found = App("memory"), []
    shop = Shop([[("add", {}), ("add", {})], [("wait", {}, "go")], [("order", {})], "Done."], deps_type=Cart)

    @shop.agent.tool
    async def add(ctx: RunContext[Cart]) -> None:
        change(ctx.deps)

    @shop.agent.tool_plain
    def wait() -> None:
        raise CallDeferred

    @shop.agent.tool
    def order(ctx: RunContext[Cart]) -> None:
        found.append(ctx.deps)

    clerk = app.add("clerk", shop.agent, deps=deps)
    async with app.workers():
        await send_once_parked(app, clerk.submit("Order."), "go", None)
    return found[0]


async def send_once_parked(app, handle, event, value):
    await handle.stored()
    async with asyncio.timeout(20):
        while record_of(app, handle).waits_for is None:  # noqa: ASYNC110  # nothing announces it
            await asyncio.sleep(0.01)
    await handle.send(event, value)
    return await handle


async def test_changes_to_deps_survive_a_wait_with_their_types_and_beside_a_connection():
    made = []

    @contextmanager
    def deps(task):
        with closing(sqlite3.connect(":memory:")) as database:
            made.append(Cart(database=database))
            yield made[-1]

    cart = await across_a_wait(fill, deps)
    assert (len(made), cart is made[1]) == (2, True)
    assert (cart.items, cart.counts, vars(cart.notes)) == ([TEA, TEA], {"tea": 2}, {"seen": {"tea"}})


@pytest.mark.parametrize("is_whole", [True, False])
async def test_what_tasks_share_does_not_get_a_change_twice(is_whole):
    shared = Cart()
    cart = await across_a_wait(fill, shared if is_whole else lambda task: Cart(shared.items))
    assert (cart.items, cart.counts) == ([TEA, TEA], {"tea": 2})


async def test_a_field_whose_default_varies_keeps_what_a_tool_has_set():
    cart = await across_a_wait(lambda cart: setattr(cart, "anything", "T-42"), lambda task: Cart(anything=task.attempt))
    assert cart.anything == "T-42"


async def test_a_change_that_cannot_be_stored_stops_the_replay(caplog):
    with pytest.raises(TaskFailed, match=r"changed deps\.anything, .* as an argument"):
        await across_a_wait(lambda cart: setattr(cart, "anything", Notes()), lambda task: Cart())
    warned, *_ = [record.message for record in caplog.records if "deps.anything" in record.message]
    assert warned.startswith("a change to deps.anything cannot be recorded, so a replay will fail; let it hold")


class Client:
    """Can be called and entered, and is the deps itself."""

    def __init__(self, task):
        self.user = task.inputs["user"] if task else "ann"

    def __call__(self, request):
        raise AssertionError("it is no factory")

    def __enter__(self):
        raise AssertionError("its creator opens it")

    def __exit__(self, *_):
        pass


class Factory:
    async def __call__(self, task):
        return Client(task)


@asynccontextmanager
async def opened(task=None):
    yield Client(task)


@pytest.mark.parametrize("deps", [Client(None), Client, partial(Client), Factory(), opened, opened()])
async def test_deps_are_an_object_a_callable_or_a_context_manager_and_a_hidden_input_is_only_theirs(deps):
    app, shop = App("memory"), Shop([[("who", {})], "Done."], deps_type=Client)

    @shop.agent.tool
    def who(ctx: RunContext[Client]) -> str:
        return ctx.deps.user

    clerk = app.add("clerk", shop.agent, deps=deps, hidden=["user"])
    async with app.workers():
        for _ in range(2):
            await clerk.ask("Look.", user="ann")
            assert (shop.told, shop.asked[-1][0].parts[0].content) == ("ann", "Look.")


async def test_a_deferred_call_waits_for_an_event_without_a_worker():
    app, shop = (
        App("memory"),
        Shop([[("quote", {"item": "tea"}, "call-1")], "Done."], output_type=[str, DeferredToolRequests]),
    )

    @shop.agent.tool_plain
    def quote(item: str) -> int:
        raise CallDeferred({"desk": 4})

    clerk = app.add("clerk", shop.agent)
    async with app.workers():
        handle = clerk.submit("Ask.")
        assert await send_once_parked(app, handle, "call-1", 7) == "Done."
        items = [item async for _, item in handle.stream() if item["type"] == "deferred"]
    about = {"name": "quote", "event": "call-1", "arguments": {"item": "tea"}, "metadata": {"desk": 4}}
    assert (items, shop.told) == ([{"type": "deferred", **about}], "7")


@pytest.mark.parametrize("in_text", [True, False])
def test_an_output_function_runs_once_and_a_replay_has_its_type(in_text):
    app, saved, outputs = App("memory"), [], []

    def save(name: str) -> Item:
        saved.append(name)
        if name != "tea":
            raise ModelRetry("Only tea.")
        return TEA

    script = ["jam", "tea"] if in_text else [[("final_result", {"name": name})] for name in ("jam", "tea")]
    shop = Shop(script, output_type=TextOutput(save) if in_text else save)

    @app.task(durable=True, retries=1, backoff=0)
    async def order() -> None:
        outputs.append((await durable(shop.agent).run("Order.")).output)
        assert len(outputs) == 2

    app.run(order.submit())
    assert (saved, outputs) == (["jam", "tea"], [TEA, TEA])
    assert "Only tea." in shop.told


def test_returning_does_not_bypass_an_output_function():
    def save(name: str):
        return TEA

    app, shop = App("memory"), Shop([[("final_result", {"name": "tea"})]], output_type=save)
    assert app.run(app.add("clerk", shop.agent).returning(Item).ask("Order.")) == TEA


async def test_a_validator_sees_the_type_that_a_tool_returned_and_another_result_type_is_refused():
    app, shop, seen = App("memory"), Shop([[("find", {})], "Done."]), []

    @shop.agent.tool_plain
    def find() -> list[Item]:
        return [TEA]

    @shop.agent.output_validator
    def check(ctx: RunContext, output: str) -> str:
        seen.append(ctx.messages[2].parts[0].content)
        return output

    clerk = app.add("clerk", shop.agent)
    async with app.workers():
        await clerk.ask("Find.")
        with pytest.raises(TaskFailed, match=r"has output validators, .* name that type in returning"):
            await clerk.returning(Item).ask("Find.")
    assert (seen, len(shop.asked)) == ([[TEA]], 2)


@pytest.mark.parametrize("limit", [None, 2**16])
def test_a_screenshot_reaches_the_model_unless_a_limit_is_set(limit):
    app = App("memory", executor={"use": "standard"} | ({"max_result_bytes": limit} if limit else {}))
    shop, png = Shop([[("screenshot", {})], "Done."]), BinaryContent(b"\x89PNG" * 375_000, media_type="image/png")
    shop.agent.tool_plain(name="screenshot")(lambda: png)
    asking = app.add("clerk", shop.agent).options(session="ann").ask("Look.")
    if limit:
        with pytest.raises(TaskFailed, match="at most 65536 are allowed"):
            app.run(asking)
    else:
        assert app.run(asking) == "Done."
        assert png.data in [getattr(part.content, "data", None) for part in shop.asked[-1][-1].parts]


def said(messages):
    return [getattr(part, "content", None) or part.tool_name for each in messages for part in each.parts]


@pytest.mark.parametrize(("room", "calls"), [(10_000, ["look_up", 3]), (100, [])])
async def test_a_session_keeps_the_tool_calls_that_fit_and_an_llm_agent_can_continue_it(tmp_path, room, calls):
    shop, heard = Shop([[("look_up", {"item": "tea"})], "Found."], system_prompt="Be kind."), []
    app, other = (App(f"sqlite:///{tmp_path / 'shop.db'}") for _ in range(2))
    clerk = app.add("clerk", shop.agent, memory=MemoryWindow(bytes=room))
    successor = other.add("clerk", LLMAgent, ScriptedProvider(lambda messages: heard.extend(messages) or "Bye."))
    async with app.workers():
        for text in ("Find tea.", "Book it."):
            await clerk.options(session="ann").ask(text)
    assert said(shop.asked[-1]) == ["Be kind.", "Find tea.", *calls, "Found.", "Book it."]
    async with other.workers():
        await successor.options(session="ann").ask("Thanks.")
    assert [each.content for each in heard[1:]] == ["Find tea.", "Found.", "Book it.", "Found.", "Thanks."]


async def test_a_full_context_drops_whole_turns_and_keeps_the_system_prompt():
    async def reply():
        if len(shop.asked[-1]) > 6:
            raise ModelHTTPError(400, "m", {"code": "context_length_exceeded", "message": "maximum context length"})
        return [("final_result", {"response": 1})]

    app, shop = App("memory"), Shop([reply], output_type=int, system_prompt="Be kind.")
    clerk = app.add("clerk", shop.agent).options(session="ann")
    async with app.workers():
        assert [await clerk.ask(text) for text in "abcd"] == [1] * 4
    system, notice, _acknowledgement, *turns = said(shop.asked[-1])
    assert (system, turns) == ("Be kind.", ["c", "final_result", "Final result processed.", "d"])
    assert "Earlier turns of this conversation are left out" in notice
