"""The agents of the adapters, whose calls run in parallel, and agents that stream no text."""

from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from converge.app import Worker
from converge.coordination.approvals import Approvals
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.inspection import StoreView
from tests.agent_contract import conftest  # noqa: F401  # keeps the frameworks offline
from tests.agent_contract.desk import FRAMEWORKS, Desk
from tests.chat.pages import PDF, approve_as_staff, data_url, file_part, serving, shown, waiting_request

frameworks = pytest.mark.parametrize("framework", FRAMEWORKS)


class Echo(Worker):
    async def work(self, task):
        return task.objective.upper()


@dataclass
class Ticket:
    urgent: bool


@pytest.fixture(scope="module")
def desk():
    with Desk() as desk:
        yield desk


@pytest.fixture(scope="module")
def page_of(desk):
    agents = {name: desk.app.add(name, desk.build(name, asks=("close", "refund"))) for name in FRAMEWORKS}
    agents["echo"] = desk.app.add("echo", Echo)
    agents["typed"] = desk.app.add("typed", LLMAgent, ScriptedProvider(['{"urgent": true}'])).returning(Ticket)
    with serving(SimpleNamespace(app=desk.app, agent=None)) as mount:
        defaults = {"user": lambda request: "ann", "may_approve": ["close"], "tool_results": True}
        yield lambda name, **options: mount(agents[name], **defaults | options)


@pytest.mark.soak_except("pydantic-ai", "langgraph")
@frameworks
def test_parallel_calls_are_decided_each_by_itself(page_of, framework):
    page = page_of(framework)
    answer = page.say("close:1+close:2")
    while asked := [part for part in answer["parts"] if part.get("state") == "approval-requested"]:
        asked[0]["state"] = "approval-responded"
        asked[0]["approval"]["approved"] = asked[0]["input"] == {"order": 1}
        answer = page.send_decisions(answer)
    assert sorted(shown(answer)) == ["Fine.", "One moment.", "tool-close output-available", "tool-close output-denied"]
    assert [part["output"] for part in page.history()[1]["parts"] if "output" in part] == ["closed-1"]


@pytest.mark.soak_except("langgraph")
@frameworks
def test_a_call_that_waits_for_the_staff_does_not_keep_the_page_from_deciding(page_of, desk, framework):
    page = page_of(framework)
    asking = page.say("close:1+refund:2")
    assert shown(asking) == ["One moment.", "tool-close approval-requested"]
    approve_as_staff(desk.app, "refund")
    assert shown(page.decide(asking))[1:] == ["tool-close output-available", "tool-refund output-available", "Fine."]


@pytest.mark.soak_except("openai-agents")
@frameworks
def test_of_parallel_requests_only_that_for_the_staff_is_a_need(page_of, desk, framework):
    page = page_of(framework)
    asking = page.say("close:1+refund:2")
    refund_id = waiting_request(desk.app, "refund")
    assert [need.id for need in StoreView(desk.app.tasks.store).needs()] == [refund_id]
    assert [request.is_for_user for request in Approvals(desk.app.tasks.store).waiting()].count(True) == 1
    approve_as_staff(desk.app, "refund")
    page.decide(asking)


@pytest.mark.soak_except("openai-agents")
@frameworks
def test_only_the_results_of_listed_tools_are_sent(page_of, desk, framework):
    page = page_of(framework, tool_results=["close"])
    asking = page.say("close:1+refund:2")
    approve_as_staff(desk.app, "refund")
    for answer in (page.decide(asking), page.history()[1]):
        assert sorted(part["output"] for part in answer["parts"] if "output" in part) == ["closed-1", "done"]


@pytest.mark.soak_except("openai-agents")
@frameworks
def test_the_model_gets_a_file(page_of, desk, framework):
    assert shown(page_of(framework).say("Read", file_part(PDF))) == ["Fine."]
    assert data_url(PDF) in str(desk.prompt[-1])


@pytest.mark.soak_except("openai-agents")
@frameworks
def test_the_model_gets_either_kind_of_history(page_of, desk, framework):
    page = page_of(framework)
    page.say("Hello")
    assert shown(page.say("Again")) == ["Fine."]
    assert [message["role"] for message in desk.prompt] == ["user", "assistant", "user"]

    messages = [{"role": role, "content": "Hi"} for role in ("user", "assistant", "user")]
    response = page.request("POST", "/v1/chat/completions", json={"model": framework, "messages": messages})
    assert response.json()["choices"][0]["message"]["content"] == "Fine."
    assert [message["role"] for message in desk.prompt] == ["user", "assistant", "user"]


@pytest.mark.parametrize(("agent", "text"), [("echo", "HELLO"), ("typed", '{"urgent": true}')])
def test_a_result_is_shown_as_text(page_of, agent, text):
    assert shown(page_of(agent).say("Hello")) == [text]
