"""Again and an edit take a graph back to the state that the messages before have left, or are refused."""

import operator
from types import SimpleNamespace
from typing import Annotated

import pytest
from langgraph.graph import MessagesState

from converge.app import App, GiveUp
from converge.core.plain import pack
from tests.chat.pages import assemble, events_in, question, serving, shown
from tests.integrations.langgraph.graphs import chain


class Shop(MessagesState):
    cart: Annotated[list[str], operator.add]
    coupon: str | None


def answer(state):
    said = [message.text for message in state["messages"] if message.type == "human"]
    verb, _, item = said[-1].partition(" ")
    if verb == "fail":
        raise GiveUp("it fails")
    added = [item] if verb == "add" else []
    coupon = {"coupon": item or None} if verb == "coupon" else {}
    return coupon | {"cart": added, "messages": [("ai", f"{len(said)}: {'+'.join(state['cart'] + added)}")]}


@pytest.fixture(scope="module")
def shop():
    app = App("memory")
    with serving(SimpleNamespace(app=app, agent=app.add("shop", chain(Shop, answer)))) as mount:
        yield SimpleNamespace(app=app, mount=mount)


@pytest.fixture
def page(shop):
    return shop.mount(user=lambda request: "ann", may_approve=[], rewind=True)


def say(page, *texts):
    messages = [question(text) for text in texts]
    for message in messages:
        [*events_in(page.post(message))]
    return messages


def reply_to(response):
    return response.status_code if response.is_error else "".join(shown(assemble(events_in(response))))


def again(page, message):
    return reply_to(page.post(message, trigger="regenerate-message"))


def edit(page, message, text):
    return reply_to(page.post(question(text) | {"id": message["id"]}))


@pytest.mark.quick
def test_the_latest_message_can_be_repeated_and_edited_any_number_of_times(page):
    *_, last = say(page, "add tea", "add jam", "add figs")
    assert [again(page, last), again(page, last)] == ["3: tea+jam+figs"] * 2
    assert edit(page, last, "add rice") == "3: tea+jam+rice"
    assert shown(page.say("look")) == ["4: tea+jam+rice"]


def test_an_edit_in_the_middle_is_refused_and_one_of_the_first_message_starts_afresh(page):
    first, second, _ = say(page, "add tea", "add jam", "add figs")
    history = page.history()
    assert edit(page, second, "add rice") == 409
    assert page.history() == history
    assert edit(page, first, "add rice") == "1: rice"


def test_a_field_that_a_later_message_has_emptied_is_not_lost(page):
    _, second, _ = say(page, "coupon ten", "coupon", "look")
    assert edit(page, second, "look") == 409


def test_without_values_in_other_fields_any_message_can_be_edited_and_then_repeated(page):
    _, second, _ = say(page, "look", "look", "look")
    assert edit(page, second, "add tea") == "2: tea"
    assert edit(page, second, "add jam") == "2: jam"


@pytest.mark.parametrize(("first", "expected"), [("add tea", 409), ("look", "2: ")])
def test_a_thread_of_0_10_is_refused_only_if_its_fields_hold_values(shop, page, first, expected):
    store = shop.app.tasks.store
    other_keys = store.list("agent-session:")
    _, second, _ = say(page, first, "look", "look")
    for key in {*store.list("agent-session:")} - {*other_keys}:
        if "state" in (record := store.get(key)):
            del record["before_turn"], record["before"]["has_fields"], record["state"]["has_fields"]
            store.put(key, record)
    assert edit(page, second, "look again") == expected


def test_failed_turns_do_not_count(page):
    _, second, third = say(page, "add tea", "add jam", "fail")
    assert edit(page, third, "fail again") == ""
    assert edit(page, second, "add rice") == "2: tea+rice"
    *_, failed = say(page, "fail")
    assert edit(page, failed, "look") == "3: tea+rice"


def test_the_message_after_a_failed_edit_goes_on_from_the_earlier_state(page):
    _, second = say(page, "add tea", "add jam")
    edit(page, second, "fail")
    [third] = say(page, "add figs")
    assert again(page, third).endswith(": tea+figs")


def test_the_session_keeps_no_state_of_a_replaced_turn(shop, page):
    _, second = say(page, "add tea", "add saffron")
    edit(page, second, "add salt")
    store = shop.app.tasks.store
    histories = [pack(record) for key in store.list("agent-session:") if "state" in (record := store.get(key))]
    assert [b"saffron" in history for history in histories if b"salt" in history] == [False]
