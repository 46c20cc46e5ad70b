"""What the model of each kind of agent sees after a user has edited a message."""

from base64 import b64encode
from types import SimpleNamespace

import pytest

from converge.app import tool
from converge.extensions.llm import Blocked, LLMAgent, OpenAIProvider
from tests.agent_contract import conftest  # noqa: F401  # keeps the frameworks offline
from tests.agent_contract.desk import FRAMEWORKS, Desk, refund
from tests.chat.pages import PDF, assemble, events_in, file_part, question, serving, shown

every_agent = pytest.mark.parametrize("kind", ["llm", *FRAMEWORKS])


def screen(text):
    if "poison" in text:
        raise Blocked("No.")


@pytest.fixture(scope="module")
def desk():
    with Desk() as desk:
        yield desk


@pytest.fixture(scope="module")
def page_of(desk):
    memory = {"files": 1_000, "tool_calls": True}
    model = OpenAIProvider(model="gpt-4o-mini", api_key="none", base_url=desk.url)
    llm = {"tools": [tool(refund)], "check_question": screen, "memory": memory}
    agents = {"llm": desk.app.add("llm", LLMAgent, model, **llm)}
    for name in FRAMEWORKS:
        options = {} if name == "langgraph" else {"memory": memory}
        agents[name] = desk.app.add(name, desk.build(name), **options)
    with serving(SimpleNamespace(app=desk.app, agent=None)) as mount:
        yield lambda kind: mount(agents[kind], user=lambda request: "ann", may_approve=[], rewind=True)


def send(page, message, **fields):
    return assemble(events_in(page.post(message, **fields)))


def edit(page, message, text):
    return send(page, question(text) | {"id": message["id"]})


def counts(desk, *parts):
    return [str(desk.prompt).count(part) for part in parts]


@pytest.mark.guarantee("A chat thread shows every")
@every_agent
def test_the_model_sees_the_messages_that_stay_and_only_the_calls_of_the_others(page_of, desk, kind):
    page = page_of(kind)
    page.say("refund:1111 first", file_part(PDF))
    second = question("second")
    send(page, second)
    page.say("refund:2222 third", file_part(PDF + b" dropped"))
    assert shown(edit(page, second, "edited"))[-1] == "Fine."

    for text in ("well?", "and?"):
        assert counts(desk, "first", "edited", "second", "third", "still stand", "2222") == [1, 1, 0, 0, 1, 1]
        assert counts(desk, "base64,", b64encode(PDF).decode()) == [1, 1]
        assert counts(desk, "receipt-1111", "receipt-2222") == [kind != "langgraph", 0]
        page.say(text)


@pytest.mark.soak_except("llm")
@every_agent
def test_the_calls_of_an_earlier_edit_are_still_told_after_the_next(page_of, desk, kind):
    page = page_of(kind)
    first, second = question("refund:1111 first"), question("refund:2222 second")
    send(page, first)
    edit(page, first, "edited")
    send(page, second)
    edit(page, second, "changed")

    assert counts(desk, "first", "second", "edited", "changed", "1111", "2222") == [0, 0, 1, 1, 1, 1]


@pytest.mark.soak_except("llm")
@every_agent
def test_a_regeneration_without_calls_asks_the_model_as_the_first_time(page_of, desk, kind):
    page = page_of(kind)
    page.say("first")
    second = question("second")
    send(page, second)
    before = desk.prompt
    send(page, second, trigger="regenerate-message")

    assert desk.prompt is not before
    assert desk.prompt == before


def test_an_edit_that_is_blocked_still_drops_the_old_message(page_of, desk):
    page = page_of("llm")
    first = question("refund:1111 first")
    send(page, first)
    edit(page, first, "poison")
    second = question("second")
    send(page, second)
    assert counts(desk, "first", "poison", "1111") == [0, 0, 1]

    edit(page, second, "edited")
    assert counts(desk, "first", "poison", "second", "1111") == [0, 0, 0, 1]
