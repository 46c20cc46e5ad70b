"""What one user's task has changed in a shared `deps` or `context` reaches no other user, in any framework."""

import asyncio
from contextlib import contextmanager
from dataclasses import dataclass, field

import agents
import pydantic_ai
import pytest
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.runtime import get_runtime

from converge.app import TaskFailed
from tests.agent_contract.desk import FRAMEWORKS, Desk
from tests.agent_contract.test_kept_fields import approve_after_parking

REFUSED = r"a task of another user has changed (deps|context)\.orders; .*`lambda task: shared`"


@dataclass
class Cart:
    orders: list[int] = field(default_factory=list)


class Shop:
    """Agents whose tools use a cart. `seen` has its orders as each call of `look` has found them."""

    def __init__(self, desk, framework):
        self.desk = desk
        self.framework = framework
        self.seen = []
        self.is_waiting = asyncio.Event()
        self.may_go_on = asyncio.Event()

    def add(self, given, name="shop", **options):
        async def close(order: int) -> None:
            """Need an approval."""

        async def wait(order: int) -> None:
            """Wait for the test."""
            self.is_waiting.set()
            await self.may_go_on.wait()

        tools = [self._tool("add", lambda cart, order: cart.orders.append(order)), close, wait]
        tools.append(self._tool("look", lambda cart, order: self.seen.append([*cart.orders])))
        by_framework = {"pydantic-ai": {"deps": given}, "openai-agents": {"context": given}}
        options |= by_framework.get(self.framework, {"run": {"context": given}})
        return self.desk.app.add(name, self.desk.build(self.framework, tools), retries=0, **options)

    def _tool(self, name, use):
        async def of_pydantic(context: pydantic_ai.RunContext, order: int) -> None:
            use(context.deps, order)

        async def of_sdk(context: agents.RunContextWrapper, order: int) -> None:
            use(context.context, order)

        async def of_graph(order: int) -> None:
            use(get_runtime().context, order)

        tool = {"pydantic-ai": of_pydantic, "openai-agents": of_sdk, "langgraph": of_graph}[self.framework]
        tool.__name__ = name
        tool.__doc__ = "Use the cart."
        return tool


@pytest.fixture
def desk():
    with Desk() as desk:
        yield desk


@pytest.fixture(params=FRAMEWORKS)
def shop(request, desk):
    return Shop(desk, request.param)


async def test_another_user_is_refused_and_the_writer_goes_on(desk, shop):
    agent = shop.add(Cart())
    async with desk.app:
        await agent.options(user="ann", session="a").ask("add:1")
        desk.prompt = None
        with pytest.raises(TaskFailed, match=REFUSED):
            await agent.options(user="bob").ask("look:0")
        assert desk.prompt is None
        await agent.options(user="ann", session="b").ask("look:0")
    assert shop.seen == [[1]]


async def test_without_users_another_session_is_refused(desk, shop):
    agent = shop.add(Cart())
    async with desk.app:
        await agent.options(session="a").ask("add:1")
        with pytest.raises(TaskFailed, match="a task of another session has changed"):
            await agent.options(session="b").ask("look:0")
        await agent.options(session="a").ask("look:0")
    assert shop.seen == [[1]]


async def test_users_may_read_what_the_program_and_its_own_tasks_write(desk, shop):
    cart = Cart([1])
    agent = shop.add(cart)
    async with desk.app:
        await agent.options(user="ann").ask("look:0")
        cart.orders.append(2)
        await agent.ask("add:3")
        await agent.options(user="bob").ask("look:0")
    assert shop.seen == [[1], [1, 2, 3]]


async def test_another_agent_with_the_same_object_is_refused(desk, shop):
    cart = Cart()
    first = shop.add(cart, "first")
    second = shop.add(cart, "second")
    async with desk.app:
        await first.options(user="ann").ask("add:1")
        with pytest.raises(TaskFailed, match=REFUSED):
            await second.options(user="bob").ask("look:0")
    assert shop.seen == []


async def test_a_task_that_has_waited_for_an_approval_is_refused(desk, shop):
    agent = shop.add(Cart(), concurrency=2)
    async with desk.app:
        handle = agent.options(user="bob").submit("close:0 look:0")
        async for _, item in handle.stream(all=True):
            if item["type"] == "approval":
                break
        await agent.options(user="ann").ask("add:1")
        with pytest.raises(TaskFailed, match=REFUSED):
            await approve_after_parking(desk, handle)
    assert shop.seen == []


async def test_a_running_task_is_refused_before_its_next_step(desk, shop):
    agent = shop.add(Cart(), concurrency=2)
    async with desk.app:
        handle = agent.options(user="bob").submit("wait:0 look:0")
        await handle.stored()
        await shop.is_waiting.wait()
        # Her tool runs beside his, so either may have made the change.
        with pytest.raises(TaskFailed, match=REFUSED):
            await agent.options(user="ann").ask("add:1")
        shop.may_go_on.set()
        with pytest.raises(TaskFailed, match=REFUSED):
            await handle
    assert shop.seen == []


async def test_a_function_gives_each_task_its_own(desk, shop):
    async def make(task):
        return Cart([task.inputs["first"]])

    agent = shop.add(make, hidden=["first"])
    async with desk.app:
        await agent.options(user="ann").ask("add:1", first=7)
        await approve_after_parking(desk, agent.options(user="bob").submit("add:2 close:0 look:0", first=8))
    assert shop.seen == [[8, 2]]


async def test_a_context_manager_ends_with_its_task(desk, shop):
    @contextmanager
    def make(task):
        yield Cart([1])
        shop.seen.append("closed")

    agent = shop.add(make)
    async with desk.app:
        await agent.ask("look:0")
    assert shop.seen == [[1], "closed"]


async def test_a_function_shares_on_purpose_and_a_replay_takes_nothing_back(desk, shop):
    cart = Cart()
    agent = shop.add(lambda task: cart, concurrency=2)
    async with desk.app:
        handle = agent.options(user="ann").submit("add:1 close:0 look:0")
        async for _, item in handle.stream(all=True):
            if item["type"] == "approval":
                break
        await agent.options(user="bob").ask("add:2")
        await approve_after_parking(desk, handle)
    assert shop.seen == [[1, 2]]


async def test_the_change_of_a_hook_counts(desk):
    class Hooks(agents.RunHooks):
        async def on_agent_start(self, context, agent):
            context.context.orders.append(1)

    shop = Shop(desk, "openai-agents")
    agent = shop.add(Cart(), hooks=Hooks())
    async with desk.app:
        await agent.options(user="ann").ask("hello")
        with pytest.raises(TaskFailed, match=REFUSED):
            await agent.options(user="bob").ask("look:0")
    assert shop.seen == []


async def test_the_last_node_of_a_graph_shows_nothing_that_another_user_has_written_meanwhile(desk):
    both_have_begun = asyncio.Barrier(2)

    async def answer(state):
        cart = get_runtime().context
        await both_have_begun.wait()
        cart.orders.append(int(state["messages"][-1].text))
        await both_have_begun.wait()
        return {"messages": [("ai", str(cart.orders))]}

    graph = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer").compile()
    agent = desk.app.add("shop", graph, run={"context": Cart()}, concurrency=2, retries=0)
    async with desk.app:
        handles = [agent.options(user=user).submit(order) for user, order in [("ann", "1"), ("bob", "2")]]
        for handle in handles:
            with pytest.raises(TaskFailed, match=REFUSED):
                await handle
            assert "text" not in [item["type"] async for _, item in handle.stream()]
