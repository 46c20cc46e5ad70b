"""What a model is offered, and what it can do, under a grant. Time is virtual."""

import asyncio
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel, Field

from converge.app import App, TaskFailed, current_call, tool
from converge.coordination.approvals import Approvals
from converge.coordination.task_manager import TaskManager
from converge.core.decisions import InvokeTool
from converge.core.errors import StoreUnavailable
from converge.core.identity import Identity
from converge.core.message import Message
from converge.core.task import Task
from converge.extensions.llm import AgentTool, LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.network.transport.local import LocalTransport
from converge.runtime.loop import AgentRuntime


class Model:
    """Makes the calls that it is given, one in each turn, and answers with their results."""

    model = "scripted"

    def __init__(self, *calls):
        self.calls = calls
        self.offered = []

    async def complete(self, messages, *, tools=(), **_):
        self.offered.append(sorted(spec.name for spec in tools))
        start = max(place for place, message in enumerate(messages) if message.role == "user")
        results = [message.content for message in messages[start:] if message.role == "tool"]
        if len(results) == len(self.calls):
            return Reply(" | ".join(["results", *results]))
        return Reply("", (ToolCall(str(len(results)), *self.calls[len(results)]),))


@pytest.fixture
def app(converge_sandbox):
    return App()


@pytest.fixture
def ran():
    return []


@pytest.fixture
def tools(ran):
    @tool
    async def refund(euros: int) -> str:
        """Pay back."""
        ran.append((current_call().user, euros))
        return "paid"

    @tool
    async def erase() -> str:
        """Erase."""
        ran.append("erase")
        return "gone"

    return [refund, erase]


def refusals(app, handle):
    return [refusal.name for refusal in app.tasks._grants.refusals(handle.id)]


@pytest.mark.quick
async def test_only_what_is_listed_is_in_the_prompt(app, tools, ran):
    back, admin = (app.add(name, LLMAgent, Model()) for name in ("back", "admin"))
    model = Model(("erase", {}), ("InvokeTool", {"tool_name": "nothing"}), ("JoinPool", {"pool_id": "staff"}))
    everything = [*tools, AgentTool(back, name="ask_back"), admin]
    decisions = ["JoinPool", "SendMessage"]
    desk = app.add("desk", LLMAgent, model, tools=everything, handoffs=[back, admin], decisions=decisions)
    async with app:
        handle = desk.options(may=["refund", "back"]).submit("Go.")
        _, unlisted, unknown, decision = (await handle).split(" | ")
        assert refusals(app, handle) == ["erase", "JoinPool"]
        assert {*map(tuple, model.offered)} == {("ask_back", "refund", "transfer_to_back")}
        model.calls = ()
        await desk.options(user="ann").ask("Go.")
    assert len(model.offered[-1]) == 8
    assert "does not allow erase" in unlisted
    assert "available tools: ask_back, refund, transfer_to_back" in unknown
    assert "no JoinPool" in decision
    assert not ran


async def test_limits_see_the_arguments_after_aliases_and_validators(app, ran):
    class Query(BaseModel):
        customer: str = Field(alias="customerId")

    @tool
    async def search(query: Query, cents: Annotated[int, AfterValidator(lambda euros: euros * 100)]) -> str:
        """Search."""
        ran.append((query.customer, cents))
        return "found"

    model = Model(
        ("search", {"query": {"customer": "ann", "customerId": "bob"}, "cents": 1}),
        ("search", {"query": {"customerId": "ann"}, "cents": 6}),
        ("search", {"query": {"customerId": "ann"}, "cents": "many"}),
        ("search", {"query": {"customerId": "ann"}, "cents": 5}),
    )
    desk = app.add("desk", LLMAgent, model, tools=[search])
    async with app:
        await desk.options(may={"search": {"query.customer": "ann", "cents": {"max": 500}}}).ask("Go.")
    assert ran == [("ann", 500)]


async def test_a_function_as_a_tool_counts_once(app, ran):
    @app.task
    async def wire(euros: int) -> None:
        """Wire."""
        ran.append(euros)

    @app.agent
    async def clerk(euros: int) -> None:
        """Pay."""
        ran.append(-euros)

    model = Model(*[(name, {"euros": euros}) for name in ("wire", "clerk") for euros in (6, 4, 1)])
    desk = app.add("desk", LLMAgent, model, tools=[wire, clerk])
    async with app:
        await desk.options(may={name: {"euros": {"total": 10}} for name in ("wire", "clerk")}).ask("Go.")
    assert ran == [6, 4, -6, -4]


async def test_a_session_stays_with_a_specialist_only_while_the_grant_lists_it(app):
    back = app.add("back", LLMAgent, ScriptedProvider(lambda _: "back"))
    model = Model(("transfer_to_back", {}))
    front = app.add("front", LLMAgent, model, handoffs=[back]).options(session="ann", user="ann")
    async with app:
        assert await front.options(may=["back"]).ask("One.") == "back"
        model.calls = ()
        assert await front.options(may=["back"]).ask("Two.") == "back"
        assert await front.options(may=[]).ask("Three.") == "results"


async def test_a_person_is_not_asked_for_a_call_over_the_total(app, tools, ran):
    model = Model(("refund", {"euros": 60}), ("refund", {"euros": 61}))
    desk = app.add("desk", LLMAgent, model, tools=tools, approvals={"needed_for": ["InvokeTool:refund"]})
    async with app:
        handle = desk.options(user="ann", may={"refund": {"euros": {"total": 100}}}).submit("Go.")
        await asyncio.sleep(600)
        approvals = Approvals(app.tasks.store)
        (request,) = approvals.waiting()
        approvals.approve(request.id, by="carol")
        assert "40 is left" in await handle
        assert refusals(app, handle) == ["refund"]
    assert ran == [("ann", 60)]


async def test_a_tool_waits_for_a_store_that_is_down(app, tools, ran, monkeypatch):
    desk = app.add("desk", LLMAgent, Model(("refund", {"euros": 5})), tools=tools)
    async with app:
        store, failures = app.tasks.store, [StoreUnavailable("down")] * 3
        get = store.get_versioned

        def fail_first(key):
            if key.startswith("grant-total:") and failures:
                raise failures.pop()
            return get(key)

        monkeypatch.setattr(store, "get_versioned", fail_first)
        assert "paid" in await desk.options(may={"refund": {"euros": {"total": 5}}}).ask("Go.")
    assert (ran, failures) == ([(None, 5)], [])


async def test_a_stranger_s_message_does_not_run_as_the_user_of_a_task(app, tools, ran):
    is_answered = asyncio.Event()

    async def model(messages):
        if "Wait." in messages[-1].content:
            await is_answered.wait()
            return "done"
        if messages[-1].role == "tool":
            is_answered.set()
            return messages[-1].content
        return Reply("", (ToolCall("1", "refund", {"euros": 5}),))

    made = []

    def make(identity):
        made.append(LLMAgent(identity, ScriptedProvider(model), tools=tools))
        return made[-1]

    desk = app.add("desk", make)
    app.add("stranger", make)
    async with app:
        asked, stranger = sorted(made[-2:], key=lambda agent: agent.name)
        handle = desk.options(user="ann").submit("Wait.")
        await asyncio.sleep(1)
        answer = await stranger.context.network.request(Message(recipient=asked.id, payload={"text": "Pay."}), 60)
        await handle
    assert "must name the task" in answer.payload["text"]
    assert not ran


class OwnTurns(LLMAgent):
    async def decide(self, messages, tasks):
        return await super().decide(messages, tasks)


async def test_an_agent_with_turns_of_its_own_obeys_too(app, tools, ran):
    send = ("SendMessage", {"message": {"topics": ["paid"], "payload": {}}})
    model = Model(("refund", {"euros": 900}), send, ("refund", {"euros": 9}))
    desk = app.add("desk", OwnTurns, model, tools=tools, decisions=["SendMessage"])
    async with app:
        answer = await desk.options(user="ann", may={"refund": {"euros": {"max": 50}}}).ask("Go.")
    assert "does not allow SendMessage" in answer
    assert ran == [("ann", 9)]


@pytest.mark.parametrize("kind", [LLMAgent, OwnTurns])
async def test_a_handler_that_knows_no_grants_gets_no_call_beyond_one(converge_sandbox, tools, kind):
    handled, tasks = [], TaskManager()
    model = Model(("refund", {"euros": 900}), ("refund", {"euros": 9}))
    desk = kind(Identity.generate(), model, tools=tools)
    executor = {"custom_handlers": {InvokeTool: lambda decision: handled.append(decision.params["euros"])}}
    grant = {"to": "desk", "at": 0, "may": {"refund": {"euros": {"max": 50}}}}
    async with AgentRuntime(desk, LocalTransport(desk.id), task_manager=tasks, executor_kwargs=executor):
        await desk.context.wait_for_tasks([tasks.submit(Task(objective="Go.", constraints={"grants": [grant]}))])
    assert len(model.offered) == 3
    assert handled == [9]


async def test_a_session_s_history_belongs_to_its_first_user(app):
    model = ScriptedProvider(lambda said: " ".join(message.content for message in said if message.role == "user"))
    chat = app.add("desk", LLMAgent, model).options(session="shared")
    async with app:
        await chat.ask("before")
        assert await chat.options(user="ann").ask("secret") == "before secret"
        for other in (chat.options(user="bob"), chat):
            with pytest.raises(TaskFailed, match="history of another user; give each user a session"):
                await other.ask("what was said?")
        assert await chat.options(user="ann").ask("more") == "before secret more"
