"""A session stores the present state of delta channels, and not the writes that have led to it."""

from typing import Annotated, TypedDict

import pytest
from langchain_core.messages import AnyMessage, RemoveMessage
from langgraph.channels import DeltaChannel
from langgraph.graph import add_messages
from langgraph.types import Overwrite, interrupt

from converge.coordination.approvals import Approvals
from converge.core.plain import pack
from tests.integrations.langgraph.conftest import approvals_asked
from tests.integrations.langgraph.graphs import chain

PAGE_BYTES = 50_000


def merge(files, writes):
    return {name: text for write in (files, *writes) for name, text in write.items()}


def concatenate(words, writes):
    return [word for write in (words, *writes) for word in write]


def add_all(messages, writes):
    for write in writes:
        messages = add_messages(messages, write)
    return messages


class Desk(TypedDict):
    word: str
    files: Annotated[dict, DeltaChannel(merge)]
    words: Annotated[list, DeltaChannel(concatenate, snapshot_frequency=3)]


class Chat(TypedDict):
    messages: Annotated[list[AnyMessage], DeltaChannel(add_all)]


def rewrite(state):
    return {"files": {"draft": state["word"] * PAGE_BYTES}, "words": [state["word"]]}


def stored_state(store):
    (key,) = [key for key in store.list("agent-session:") if "state" in store.get(key)]
    return store.get(key)["state"]


async def test_a_file_that_each_turn_rewrites_is_stored_once(app, store):
    ann = app.add("desk", chain(Desk, rewrite)).options(session="ann")
    async with app:
        for count, word in enumerate("abcdefg", 1):
            state = await ann.ask(word)
            assert state["words"] == [*"abcdefg"[:count]]  # before, at and after a snapshot
            assert state["files"] == {"draft": word * PAGE_BYTES}
            assert PAGE_BYTES < len(pack(stored_state(store))) < 1.1 * PAGE_BYTES


async def test_a_channel_that_only_the_first_turn_writes_is_kept_without_the_later_checkpoints(app, store):
    def note(state):
        return {"words": [state["word"]]} | ({} if state["files"] else {"files": {"rules": "Be kind."}})

    ann = app.add("desk", chain(Desk, note)).options(session="ann")
    async with app:
        states = [await ann.ask(word) for word in "abcde"]
    assert (states[-1]["files"], states[-1]["words"]) == ({"rules": "Be kind."}, [*"abcde"])
    assert len(stored_state(store)["langgraph"]) == 1


async def test_a_subgraph_with_memory_stores_its_present_state_too(app, store):
    class Outer(TypedDict):
        word: str
        seen: list

    inner = chain(Desk, rewrite, checkpointer=True)

    def delegate(state):
        return {"seen": inner.invoke({"word": state["word"]})["words"]}

    ann = app.add("desk", chain(Outer, delegate)).options(session="ann")
    async with app:
        states = [await ann.ask(word) for word in "abcde"]
    assert states[-1]["seen"] == [*"abcde"]
    assert PAGE_BYTES < len(pack(stored_state(store))) < 1.1 * PAGE_BYTES


@pytest.mark.parametrize("how", ["remove", "overwrite"])
async def test_a_message_that_the_graph_has_dropped_leaves_the_session(app, store, how):
    def reply(state):
        *earlier, question = state["messages"]
        answer = ("ai", f"after {len(earlier)}")
        if how == "overwrite":
            return {"messages": Overwrite(add_messages([question], [answer]))}
        return {"messages": [*(RemoveMessage(message.id) for message in earlier), answer]}

    ann = app.add("chat", chain(Chat, reply)).options(session="ann")
    async with app:
        assert [await ann.ask(text) for text in ("my secret", "two", "three")] == ["after 0", "after 2", "after 2"]
    assert b"three" in pack(stored_state(store))
    assert b"my secret" not in pack(stored_state(store))


async def test_an_interrupt_in_a_later_turn_neither_loses_nor_repeats_a_write(app, store):
    def review(state):
        is_allowed = state["word"] != "b" or interrupt("Keep it?", response_schema=bool)
        return {"words": [f"kept {is_allowed}"]}

    ann = app.add("desk", chain(Desk, rewrite, review)).options(session="ann")
    async with app:
        await ann.ask("a")
        second = ann.submit("b")
        (request,) = (await approvals_asked(store)).values()
        Approvals(store).deny(request.id, by="carol")
        await second
        assert (await ann.ask("c"))["words"] == ["a", "kept True", "b", "kept False", "c", "kept True"]


async def test_an_edited_history_replaces_the_stored_state(app):
    def reply(state):
        return {
            "messages": [("ai", " ".join(message.text for message in state["messages"] if message.type == "human"))]
        }

    ann = app.add("chat", chain(Chat, reply)).options(session="ann")
    edited = [{"role": "user", "content": "one"}, {"role": "assistant", "content": "one"}]
    async with app:
        assert [await ann.ask(text) for text in ("one", "two")] == ["one", "one two"]
        assert await ann.options(history=edited).ask("deux") == "one deux"
        assert await ann.ask("trois") == "one deux trois"


async def test_a_value_of_none_does_not_become_an_empty_one(app):
    class State(TypedDict):
        word: str
        owner: Annotated[dict, DeltaChannel(lambda _, writes: writes[-1])]
        before: object

    def release(state):
        return {"before": state["owner"]} | ({"owner": None} if state["word"] == "release" else {})

    ann = app.add("desk", chain(State, release)).options(session="ann")
    async with app:
        assert [(await ann.ask(word))["before"] for word in ("release", "look", "look")] == [{}, None, None]
