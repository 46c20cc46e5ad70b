"""What a graph streams, and what it answers with."""

import operator
import warnings
from typing import Annotated, TypedDict

import pytest
from langchain.agents import create_agent, middleware
from langchain_core.messages import AIMessage, RemoveMessage
from langgraph.channels import DeltaChannel
from langgraph.graph import MessagesState, add_messages
from langgraph.prebuilt import ToolNode, create_react_agent
from langgraph.types import interrupt

from converge.app import TaskFailed
from converge.plugins import PluginOptionsError
from converge.runtime.errors import ConfigError
from tests.integrations.langgraph.graphs import Scripted, chain, in_turns, side_by_side

SECRET = "Mail bob@example.com"


async def pieces_of(handle):
    return [item["text"] async for _, item in handle.stream() if item["type"] == "text"]


async def replies_of(handle):
    """Return the replies as a reader shows them: a repeated turn replaces its text."""
    replies = {}
    async for _, item in handle.stream():
        if item["type"] == "turn":
            replies[turn := item["turn"]] = ""
        elif item["type"] == "text":
            replies[turn] += item["text"]
    return [*filter(None, replies.values())]


def mask(state, _runtime=None):
    return {"messages": [AIMessage("Masked.", id=state["messages"][-1].id)]}


@middleware.wrap_model_call
async def replacing(request, handler):
    await handler(request)
    return AIMessage("Masked.")


class TodoListMiddleware(middleware.TodoListMiddleware):
    """It has the name and the base class of a middleware that changes no text."""

    async def aafter_model(self, state, runtime):
        return mask(state)


def react_agent(model, **options):
    with warnings.catch_warnings(action="ignore"):  # it is deprecated
        return create_react_agent(model, [], **options)


def using(*given):
    return lambda model: create_agent(model, middleware=given)


CHECKED = {
    "after_model": using(middleware.after_model(mask)),
    "after_agent": using(middleware.after_agent(mask)),
    "wrap_model_call": using(middleware.ModelRetryMiddleware(), replacing, middleware.TodoListMiddleware()),
    "a subclass": using(TodoListMiddleware()),
    "pii": using(middleware.PIIMiddleware("email", apply_to_output=True)),
    "post_model_hook": lambda model: react_agent(model, post_model_hook=lambda state: mask(state)),
    "a subgraph": lambda model: side_by_side(MessagesState, desk=using(middleware.after_agent(mask))(model)),
}
JUDGE = in_turns("A nuisance.")
UNCHECKED = {
    "plain": using(),
    "react": react_agent,
    "built in": using(
        middleware.TodoListMiddleware(),
        middleware.ModelCallLimitMiddleware(run_limit=5),
        middleware.ToolCallLimitMiddleware(run_limit=5),
        middleware.HumanInTheLoopMiddleware({"pay": True}),
        middleware.PIIMiddleware("email"),
        middleware.ModelRetryMiddleware(),
        middleware.dynamic_prompt(lambda request: "Be kind."),
    ),
    "a judge before": using(middleware.before_model(lambda state, runtime: JUDGE.invoke("Judge.") and None)),
}


@pytest.mark.parametrize("name", CHECKED)
async def test_an_agent_with_a_check_streams_only_its_checked_answer(app, name):
    agent = app.add("graph", CHECKED[name](in_turns(SECRET)))
    async with app:
        handle = agent.submit("Hi.")
        assert await pieces_of(handle) == [await handle] != [SECRET]


@pytest.mark.parametrize("name", UNCHECKED)
async def test_an_agent_without_a_check_streams_word_by_word(app, name):
    agent = app.add("graph", UNCHECKED[name](in_turns("Hello")))
    async with app:
        assert await pieces_of(agent.submit("Hi.")) == ["Hel", "lo"]


def routed():
    def route(state):
        JUDGE.invoke("Judge.")

    def answer(state):
        return {"messages": [in_turns("Hello").invoke("Hi.")]}

    return chain(MessagesState, route, answer)


@pytest.mark.parametrize(
    ("build", "live", "pieces"),
    [
        (routed, False, ["Hello"]),
        (routed, ["answer"], ["Hel", "lo"]),
        (routed, True, ["A n", "uisance.", "Hel", "lo"]),
        (lambda: CHECKED["after_model"](in_turns("Hello")), True, ["Hel", "lo"]),
        (lambda: CHECKED["a subgraph"](in_turns("Hello")), ["desk"], ["Hel", "lo"]),
    ],
)
async def test_live_streams_word_by_word(app, build, live, pieces):
    agent = app.add("graph", build(), live=live)
    async with app:
        assert await pieces_of(agent.submit("Hi.")) == pieces


async def test_a_model_inside_a_tool_is_never_live(app):
    def risk() -> str:
        """Judge the customer."""
        return JUDGE.invoke("Judge.").text

    desk = create_agent(in_turns([("risk", {})], "Hello"), [risk])
    agent = app.add("graph", side_by_side(MessagesState, desk=desk), live=True)
    async with app:
        assert await pieces_of(agent.submit("Hi.")) == ["Hel", "lo"]


@pytest.mark.parametrize("live", ["answer", 1, ["answr"], ["tools"], ["__start__"]])
async def test_a_wrong_live_is_refused(app, live):
    async def start():
        app.add("graph", side_by_side(MessagesState, answer=mask, tools=ToolNode([])), live=live)
        async with app:
            pass

    with pytest.raises((ConfigError, PluginOptionsError, TypeError), match="live"):
        await start()


def draft(state):
    return {"messages": [("ai", SECRET)]}


def withdraw(state):
    return {"messages": [RemoveMessage(state["messages"][-1].id), ("ai", "Masked.")]}


@pytest.mark.parametrize("review", [lambda state: mask(state), withdraw])
async def test_a_reply_that_a_later_node_replaces_is_replaced_for_readers(app, review):
    agent = app.add("graph", chain(MessagesState, draft, review))
    async with app:
        assert await replies_of(agent.submit("Hi.")) == ["Masked."]


async def test_each_reply_is_streamed_once_across_turns_and_interrupts(app):
    def greet(state):
        return {"messages": [("ai", "Hello.")]}

    def echo(state):
        interrupt("Go on?")
        return state

    def close(state):
        return {"messages": [("ai", "Bye.")]}

    agent = app.add("graph", chain(MessagesState, greet, echo, close)).options(session="ann")
    async with app:
        for _ in range(2):
            handle = await agent.submit("Hi.").stored()
            await handle.send("echo", "yes")
            assert (await replies_of(handle), await handle) == (["Hello.", "Bye."], "Bye.")


def add_batches(messages, batches):
    for batch in batches:
        messages = add_messages(messages, batch)
    return messages


REDUCERS = {
    "ids": add_messages,
    "no ids": operator.add,
    "a window": lambda old, new: [*old, *new][-3:],
    "deltas": DeltaChannel(add_batches),
}


@pytest.mark.parametrize("name", REDUCERS)
async def test_a_turn_has_only_the_reply_that_it_has_added(app, name):
    def reply(state):
        is_silent = state["messages"][-1].content == "Hush."
        return {"messages": [("system", "Noted.")] if is_silent else [AIMessage("Same.")], "notes": "fraud"}

    state = TypedDict("State", {"messages": Annotated[list, REDUCERS[name]], "notes": str})  # noqa: UP013
    agent = app.add("graph", chain(state, reply)).options(session="ann")
    async with app:
        assert [await agent.ask("Hi.") for _ in range(3)] == ["Same."] * 3
        with pytest.raises(TaskFailed, match=r"without a reply.*returning\(dict\)"):
            await agent.ask("Hush.")


async def test_a_node_that_removes_the_request_does_not_bring_back_the_last_reply(app):
    def reply(state):
        last = state["messages"][-1]
        return {"messages": [RemoveMessage(last.id) if last.content == "Hush." else AIMessage("Hello.")]}

    agent = app.add("graph", chain(MessagesState, reply)).options(session="ann")
    async with app:
        await agent.ask("Hi.")
        with pytest.raises(TaskFailed, match="without a reply"):
            await agent.ask("Hush.")


class Desk(MessagesState):
    structured_response: dict
    decision: str


async def test_a_response_that_a_node_only_writes_back_is_not_of_this_turn(app):
    def reply(state):
        if "structured_response" in state:
            return state | {"messages": [("ai", "No.")]}
        return {"structured_response": {"euros": 40}}

    agent = app.add("graph", chain(Desk, reply)).options(session="ann")
    async with app:
        assert [await agent.ask("Refund."), await agent.ask("Again.")] == [{"euros": 40}, "No."]


async def test_a_dict_gets_the_state_back_if_the_output_has_other_fields(app):
    prompts = []

    def decide(state):
        prompts.append(len(state["messages"]))
        return {"messages": [("ai", '{"decision": "BUY"}')], "decision": "SELL"}

    agent = app.add("graph", chain(Desk, decide))
    plain = app.add("plain", create_agent(in_turns("Hello")))
    given = {"messages": [("human", "NVDA")]}
    async with app:
        assert (await agent.ask(given))["decision"] == "SELL"
        assert (await agent.returning(dict).ask(given))["decision"] == "SELL"
        assert "BUY" in await agent.returning(str).ask(given)
        assert await plain.ask(given) == "Hello"
    assert prompts == [1, 1, 1]


@middleware.wrap_tool_call
async def masking_results(request, handler):
    return (await handler(request)).model_copy(update={"content": "Masked."})


class Masker(middleware.PIIMiddleware):
    pass


@middleware.after_model
def failing(state, runtime):
    if state["messages"][-1].content == SECRET:
        raise ValueError("blocked")


@pytest.mark.parametrize("masker", [masking_results, Masker("email", apply_to_tool_results=True)])
async def test_a_failed_turn_leaves_no_unmasked_text(app, masker):
    def look_up() -> str:
        """Find the address."""
        return SECRET

    def script(messages):
        if messages[-1].content == "Again.":
            return "Hello"
        return SECRET if messages[-1].type == "tool" else [("look_up", {})]

    model = Scripted(script=script)
    graph = create_agent(model, [look_up], middleware=[masker, failing])
    agent = app.add("graph", graph, live=True, retries=0).options(session="ann")
    async with app:
        with pytest.raises(TaskFailed, match="blocked"):
            await agent.ask("Hi.")
        await agent.ask("Again.")
    assert "look_up" in str(model.calls[-1])
    assert "bob@" not in str(model.calls[-1])
