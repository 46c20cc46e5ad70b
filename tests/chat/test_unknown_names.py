"""A name in the options of a chat that matches nothing in the app is logged."""

import agents
import pydantic_ai
import pytest
from pydantic_ai.capabilities import WebSearch
from pydantic_ai.toolsets import FunctionToolset

from converge.app import App
from converge.chat import ChatUser
from tests.agent_contract import conftest  # noqa: F401  # keeps the frameworks offline
from tests.agent_contract.desk import FRAMEWORKS, close, refund, ship
from tests.chat.pages import shown


def unknown_names(caplog):
    return [message for message in caplog.messages if "is no tool" in message]


def test_each_option_of_a_chat_is_checked_once_and_the_chat_goes_on(mount, caplog):
    ann = ChatUser("ann", may=["track", "billing", "trakc"])
    page = mount(user=lambda request: ann, may_approve=["cancel", "cancle"], tool_results="false")
    assert [shown(page.say("Hello")) for _ in range(2)] == [["Reply 1."], ["Reply 2."]]
    assert unknown_names(caplog) == [
        "may_approve: 'cancle' is no tool, step, function or agent of this app. Did you mean 'cancel'?",
        "tool_results: 'false' is no tool, step, function or agent of this app. "
        "Check its spelling, unless another program has it.",
        "may: 'trakc' is no tool, step, function or agent of this app. Did you mean 'track'?",
    ]


def test_a_chat_completion_checks_the_names_too(mount, caplog):
    page = mount(tool_results=["transfer_to_billing", "refunds"])
    body = {"model": "desk", "messages": [{"role": "user", "content": "Hello"}]}
    page.request("POST", "/v1/chat/completions", json=body).raise_for_status()
    [warning] = unknown_names(caplog)
    assert warning.startswith("tool_results: 'refunds' is no tool")


def warned_of(tmp_path, caplog, agent, names):
    desk = App(f"sqlite:{tmp_path}/app.db").add("desk", agent)
    desk.options(may=names).submit("Hello")
    return [message.split("'")[1] for message in unknown_names(caplog)]


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_tools_of_an_adapters_agent_are_known(tmp_path, caplog, framework):
    agent = FRAMEWORKS[framework].build("http://127.0.0.1:1/v1", "Help.", [refund, close], ["close"])
    assert warned_of(tmp_path, caplog, agent, ["refund", "close", "refnud", "False"]) == ["False", "refnud"]


def test_the_team_of_an_sdk_agent_is_known(tmp_path, caplog):
    billing = agents.Agent("Billing", tools=[agents.function_tool(refund), agents.WebSearchTool()])
    shipping = agents.Agent("Shipping", tools=[agents.function_tool(ship)])
    closer = agents.Agent("Closer", tools=[agents.function_tool(close)])
    first = agents.Agent("First", tools=[closer.as_tool("ask", "Ask.")], handoffs=[billing, agents.handoff(shipping)])
    billing.handoffs.append(first)
    names = ["First", "Billing", "Shipping", "refund", "ship", "close", "ask", "web_search", "wire"]
    assert warned_of(tmp_path, caplog, first, names) == ["wire"]


def test_the_toolsets_of_a_pydantic_ai_agent_are_known(tmp_path, caplog):
    toolsets = [FunctionToolset([refund]).prefixed("shop"), FunctionToolset([close]).renamed({"closes": "close"})]
    agent = pydantic_ai.Agent("test", tools=[ship], toolsets=toolsets, capabilities=[WebSearch()])
    names = ["ship", "shop_refund", "closes", "web_search", "shop_refnud"]
    assert warned_of(tmp_path, caplog, agent, names) == ["shop_refnud"]


def test_any_unknown_name_is_logged_for_a_pydantic_ai_agent_with_only_functions(tmp_path, caplog):
    assert warned_of(tmp_path, caplog, pydantic_ai.Agent("test", tools=[ship]), ["ship", "wire"]) == ["wire"]
