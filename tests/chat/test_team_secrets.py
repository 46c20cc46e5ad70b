"""No word of a hidden agent reaches a client: not its text, its name, its error, or the reason of a check."""

import asyncio
from types import SimpleNamespace

import agents
import pytest
from langgraph.graph import START, MessagesState, StateGraph

from converge.app import tool
from converge.extensions.llm import Blocked, LLMAgent, OpenAIProvider
from converge.pydantic_ai import durable
from tests.agent_contract import conftest  # noqa: F401  # keeps the frameworks offline
from tests.agent_contract.desk import FRAMEWORKS, Desk, refund
from tests.chat import ag_ui_runs
from tests.chat.pages import question, serving, shown

KINDS = [*FRAMEWORKS, "llm"]
# The names of the members and their tools, what their model says, and what their errors and checks say.
SECRETS = ["spy", "refund", "receipt", "One moment", "Fine", "bad content", "sanctions", "Tripwire"]


def screen(_question):
    raise Blocked("on the sanctions list")


def checked(desk, kind):
    """Return the arguments of `app.add` for an agent whose own kind of check blocks each question."""
    if kind == "llm":
        return [LLMAgent, OpenAIProvider("none", "gpt-4o-mini", base_url=desk.url)], {"check_question": screen}
    agent = desk.build(kind)
    if kind == "pydantic-ai":
        agent.output_validator(lambda _context, answer: screen(answer))
    if kind == "openai-agents":
        trip = agents.OutputGuardrail(lambda *_: agents.GuardrailFunctionOutput("sanctions", tripwire_triggered=True))
        agent = agent.clone(output_guardrails=[trip])
    if kind == "langgraph":
        agent = StateGraph(MessagesState).add_node("screen", screen).add_edge(START, "screen").compile()
    return [agent], {}


@pytest.fixture(scope="module")
def page():
    with Desk() as desk:
        app = desk.app
        for kind in FRAMEWORKS:
            app.add(f"spy-{kind}", desk.build(kind))
        model = OpenAIProvider("none", "gpt-4o-mini", base_url=desk.url)
        app.add("spy-llm", LLMAgent, model, tools=[tool(refund)])
        for kind in KINDS:
            arguments, options = checked(desk, kind)
            app.add(f"spy-checked-{kind}", *arguments, **options)
        inner = durable(desk.build("pydantic-ai"))

        @app.workflow
        async def team(message: str) -> str:
            number, how = message.split()
            kind = KINDS[int(number)]
            spy = app.agents[f"spy-checked-{kind}" if how.startswith("blocked") else f"spy-{kind}"]
            spy = spy.options(retries=0)
            request = "rejected" if how == "fails" else "refund:7"
            if how == "inner":
                await inner.run(request)
            elif how == "blocked-in-group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(spy.ask(request))
            else:
                await asyncio.gather(spy.ask(request), spy.options(show="Working").ask(request))
            return "Thanks."

        with serving(SimpleNamespace(app=app, agent=team)) as mount:
            yield mount(user=lambda request: "ann", may_approve=["refund"], tool_results=True)


def ask_everywhere(page, message):
    """Return the stored answer, and all that the three protocols send."""
    page.thread += "x"
    completion = {"model": "team", "messages": [{"role": "user", "content": message}]}
    responses = [
        page.post(question(message)),
        ag_ui_runs.post(page, message),
        page.request("POST", "/v1/chat/completions", json=completion),
        page.request("POST", "/v1/chat/completions", json=completion | {"stream": True}),
        page.request("GET", f"/chat/{page.thread}"),
        page.request("GET", "/chat"),
    ]
    return page.history()[1], "".join(f"{response.headers}{response.text}" for response in responses)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("how", "status", "last_words"),
    [
        ("answers", "done", "Thanks."),
        ("fails", "failed", None),
        ("blocked", "blocked", "I cannot help with that."),
        ("blocked-in-group", "blocked", "I cannot help with that."),
    ],
)
def test_nothing_of_a_hidden_member_is_sent(page, kind, how, status, last_words):
    answer, sent = ask_everywhere(page, f"{KINDS.index(kind)} {how}")
    assert [secret for secret in SECRETS if secret in sent] == []
    assert answer["metadata"] == {"status": status}
    assert [part["text"] for part in answer["parts"] if part["type"] == "text"] == [last_words] * bool(last_words)


def test_an_agent_that_runs_inside_the_workflow_is_hidden_too(page):
    answer, sent = ask_everywhere(page, "0 inner")
    assert [secret for secret in SECRETS if secret in sent] == []
    assert shown(answer) == ["Thanks."]
