"""`tool_choice: "none"`, with a model that calls a tool all the same."""

from types import SimpleNamespace

import pytest

from converge.app import Worker, tool
from converge.chat import ChatUser
from converge.extensions.llm import LLMAgent, OpenAIProvider
from tests.agent_contract import conftest  # noqa: F401  # keeps the frameworks offline
from tests.agent_contract.desk import FRAMEWORKS, Desk
from tests.chat.pages import serving

paid = []


async def refund(order: int) -> str:
    """Pay back."""
    paid.append(order)
    return "paid"


class WatchedDesk(Desk):
    def __init__(self):
        super().__init__()
        self.offered = []

    def respond(self, seen):
        self.offered += seen.body.get("tools") or []
        return super().respond(seen)


@pytest.fixture(scope="module")
def desk():
    with WatchedDesk() as desk:
        yield desk


@pytest.fixture(scope="module")
def agents(desk):
    step = desk.app.step(refund)

    class Clerk(Worker):
        durable = "strict"

        async def work(self, task):
            return await step(int(task.objective))

    agents = {name: desk.app.add(name, desk.build(name, tools=[refund], asks=())) for name in FRAMEWORKS}
    model = OpenAIProvider(model="gpt-4o-mini", base_url=desk.url, api_key="none")
    agents["llm"] = desk.app.add("llm", LLMAgent, model, tools=[tool(refund)], handoffs=["billing"])
    desk.app.add("billing", LLMAgent, model)
    agents["clerk"] = desk.app.add("clerk", Clerk)
    return agents


@pytest.fixture(scope="module")
def mount(desk, agents):
    with serving(SimpleNamespace(app=desk.app, agent=None)) as mount:
        yield mount


@pytest.fixture
def ask(desk, mount):
    def ask(agent, text, user="ann", **fields):
        page = mount(agent, user=lambda request: user, may_approve=[])
        body = {"model": agent.name, "messages": [{"role": "user", "content": text}], **fields}
        return page.request("POST", "/v1/chat/completions", json=body)

    paid.clear()
    desk.offered.clear()
    return ask


def text_in(response):
    return response.raise_for_status().json()["choices"][0]["message"]["content"]


@pytest.mark.parametrize("name", ["llm", *FRAMEWORKS])
def test_no_tool_is_offered_or_run_and_the_model_answers(ask, desk, agents, name):
    assert text_in(ask(agents[name], "refund:1", tool_choice="none")).endswith("Fine.")
    assert not paid
    assert not desk.offered
    ask(agents[name], "refund:2", tool_choice="auto")
    assert paid == [2]


def test_the_old_parameter_forbids_a_handoff_too(ask, desk, agents):
    assert text_in(ask(agents["llm"], "transfer_to_billing:1", function_call="none")).endswith("Fine.")
    assert not [task for task in desk.app.tasks.list_tasks() if task.required_capabilities == ["billing"]]


def test_a_user_keeps_their_budget_and_loses_their_tools(ask, agents):
    user = ChatUser("bob", may=["refund"], expires=600, budget={"requests": 2, "per": 86400})
    assert text_in(ask(agents["llm"], "refund:1", user, tool_choice="none")).endswith("Fine.")
    assert not paid
    assert (
        ask(agents["llm"], "Hello", user, tool_choice="none").json()["choices"][0]["finish_reason"] == "content_filter"
    )


@pytest.mark.parametrize("holder", ["user", "agent"])
def test_the_steps_of_a_workflow_still_run_and_keep_their_limits(ask, agents, holder):
    may = {"refund": {"order": {"max": 5}}}
    user = ChatUser("ann", may=may) if holder == "user" else "ann"
    clerk = agents["clerk"].options(may=may) if holder == "agent" else agents["clerk"]
    assert [ask(clerk, order, user, tool_choice="none").status_code for order in "56"] == [200, 424]
    assert paid == [5]
