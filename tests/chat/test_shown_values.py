"""A user approves exactly the values of a request, or is not asked."""

import json
from types import SimpleNamespace

import pytest
from langgraph.types import interrupt

from converge.app import tool
from converge.app._workflows.api import waits
from converge.chat import ChatUser
from converge.coordination.approvals import Approvals
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from tests.agent_contract import conftest  # noqa: F401  # keeps the frameworks offline
from tests.agent_contract.desk import Desk
from tests.chat import ag_ui_runs as ag_ui
from tests.chat.pages import assemble, events_in, forged, question, serving, waiting_request
from tests.chat.shop import asking_late
from tests.dashboard.browser import CHROMIUM, chromium, wait_until
from tests.examples.test_support_page import reload, say, visit

LONG_ID = 1234567890123456789
VALUES = {"order": str(LONG_ID), "delete_files": True}  # JavaScript would round the number
TEXT = 'a \\"12345678901234567890\\" b'
ANN = ChatUser("ann", inputs={"customer": "customer-ann"})


@tool(approval=True)
async def close(order: int, customer: str, delete_files: bool = True, note: str = "", only: list | None = None) -> list:
    """Close an order."""
    return [order, -order, 1.5]


def close_or_hand_over(messages):
    request = messages[-1].content
    if messages[-1].role != "user":
        return "Done."
    if "BILLING" in request:
        return Reply("", (ToolCall("1", "transfer_to_billing", {}),))
    return close_with_note(messages)


def close_with_note(messages):
    if any(call.name == "close" for message in messages for call in message.tool_calls):
        return "Done."
    note = "x" * 15_000 if "LARGE" in messages[-1].content else TEXT
    return Reply("", (ToolCall("2", "close", {"order": LONG_ID, "note": note}),))


def values_with(note=TEXT):
    return VALUES | {"note": note, "only": None}


@pytest.fixture(scope="module")
def desk():
    with Desk() as desk:
        yield desk


def agents_of_frameworks(desk):
    async def close(order: int, delete_files: bool = True) -> str:
        """Close an order."""
        return "closed"

    # The request has the name of the graph's node, and so of this tool. It also has the tool's argument.
    def tools(order: int) -> str:
        """Ship an order."""
        return str(interrupt({"order": order, "euros": 900}, response_schema=bool))

    built = {name: desk.build(name, tools=[close]) for name in ("pydantic-ai", "openai-agents", "langgraph")}
    built["interrupt"] = desk.build("langgraph", tools=[tools], asks=())
    return built


@pytest.fixture(scope="module")
def page_of(desk):
    added = {name: desk.app.add(name, agent) for name, agent in agents_of_frameworks(desk).items()}
    options = {"tools": [close], "hidden": ["customer"], "concurrency": 20}
    desk.app.add("billing", LLMAgent, ScriptedProvider(close_with_note), **options)
    added["desk"] = desk.app.add(
        "desk", LLMAgent, ScriptedProvider(close_or_hand_over), handoffs=["billing"], **options
    )
    rules = {"needed_for": ["InvokeTool:transfer_to_billing"]}
    provider = ScriptedProvider(close_or_hand_over)
    added["careful"] = desk.app.add("careful", LLMAgent, provider, handoffs=["billing"], approvals=rules, **options)
    with serving(SimpleNamespace(app=desk.app, agent=None)) as mount:

        def page_of(name, **options):
            user = ANN if name in ("desk", "careful") else "ann"
            return mount(added[name], **{"user": lambda request: user, "may_approve": ["close"]} | options)

        yield page_of


@pytest.fixture(autouse=True)
def late_requests(monkeypatch):
    monkeypatch.setattr(waits, "wait_for_approval", asking_late(waits.wait_for_approval))


def cards(message):
    return [(part["input"], part["state"]) for part in message["parts"] if part["type"] == "tool-close"]


@pytest.mark.parametrize(
    ("name", "text", "values"),
    [
        ("desk", "Close it.", values_with()),
        ("desk", "BILLING", values_with()),
        ("desk", "LARGE", values_with("x" * 15_000)),
        ("pydantic-ai", f"close:{LONG_ID}", VALUES),
        ("openai-agents", f"close:{LONG_ID}", VALUES),
        ("langgraph", f"close:{LONG_ID}", VALUES),
    ],
    ids=["LLMAgent", "handoff", "large", "pydantic-ai", "openai-agents", "langgraph"],
)
def test_a_card_has_the_values_of_its_request_live_and_after_a_reload(page_of, name, text, values):
    page = page_of(name)
    asking = page.say(text)
    assert cards(asking) == [(values, "approval-requested")]
    assert cards(assemble(events_in(page.resume()))) == [(values, "approval-requested")]
    assert cards(page.decide(asking)) == [(values, "output-available")]
    assert cards(page.history()[1]) == [(values, "output-available")]


def arguments_in(events):
    """Return those of the last call, as a client has them after these events."""
    arguments = None
    for event in events:
        if event.type == "TOOL_CALL_ARGS":
            arguments = event.delta
        elif event.type == "MESSAGES_SNAPSHOT":
            calls = [call for message in event.messages for call in getattr(message, "tool_calls", None) or ()]
            arguments = calls[-1].function.arguments if calls else None
    return json.loads(arguments)


@pytest.mark.parametrize("text", ["Close it.", "BILLING"])
def test_ag_ui_has_those_values_too(page_of, text):
    page = page_of("desk")
    asking = ag_ui.run(page, text)
    assert arguments_in(asking) == values_with()
    assert arguments_in(ag_ui.run(page)) == values_with()
    assert arguments_in(ag_ui.run(page, resume=ag_ui.resume(asking, approved=True))) == values_with()


def test_a_result_reaches_javascript_with_its_long_integers(page_of):
    page = page_of("desk", tool_results=True)
    live = page.decide(page.say("Close it."))
    for message in (live, page.history()[1]):
        (call,) = (part for part in message["parts"] if part["type"] == "tool-close")
        assert call["output"] == [str(LONG_ID), str(-LONG_ID), 1.5]
    (result,) = (message for message in ag_ui.run(page)[-2].messages if message.role == "tool")
    assert json.loads(result.content) == [str(LONG_ID), str(-LONG_ID), 1.5]


def test_a_request_from_inside_a_tool_waits_for_the_staff(page_of, desk, caplog):
    page = page_of("interrupt", may_approve=["tools"])
    with page.posting(question("tools:1")) as response:
        request_id = waiting_request(desk.app, "tools")
        wait_until(lambda: f"converge approvals show {request_id}" in caplog.text)
        assert page.post(forged(request_id)).status_code == 409
        Approvals(desk.app.tasks.store).approve(request_id, by="Sam of the staff")
        assert "tool-approval-request" not in [chunk["type"] for chunk in events_in(response)]


@pytest.fixture(scope="module")
def browser():
    if not CHROMIUM:
        pytest.skip("chromium is not installed")
    with chromium() as browser:
        yield browser


def see_card(browser):
    browser.see("Delete files", ".arguments")
    shown = browser.read("[...document.querySelectorAll('.arguments dd')].map(node => node.innerText)")
    assert sorted(shown) == sorted([str(LONG_ID), "Yes", TEXT, "none"])


def test_the_page_shows_defaults_and_long_integers_as_they_are(page_of, browser):
    page = page_of("desk", page=True, tool_results=True)
    visit(browser, f"{page.url}/#{page.thread}")
    say(browser, "Close it.")
    browser.see("Approve")
    see_card(browser)
    reload(browser)
    browser.see("Approve")
    see_card(browser)
    browser.click(".approve")
    for _ in ("live", "after a reload"):
        browser.see("Done.")
        see_card(browser)
        assert browser.text(".result").split() == [str(LONG_ID), str(-LONG_ID), "1.5"]
        reload(browser)
    assert browser.exceptions == []


def test_the_page_asks_about_a_handoff_that_needs_approval(page_of, browser):
    page = page_of("careful", page=True, may_approve=["transfer_to_billing"])
    visit(browser, f"{page.url}/#{page.thread}")
    say(browser, "BILLING")
    browser.see("Transfer to billing", ".approval-requested")
    browser.see("Approve")
    page.stop()
