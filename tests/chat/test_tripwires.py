"""A tripwire of the Agents SDK declines its task, and a chat does not show the reason, which is for programs."""

from types import SimpleNamespace

import agents
import pytest

from converge.app import TaskFailed
from converge.extensions.llm import Blocked, LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.inspection import StoreView
from tests.agent_contract import conftest  # noqa: F401  # keeps the frameworks offline
from tests.agent_contract.desk import Desk, refund
from tests.chat.pages import serving, shown

NEUTRAL = "I cannot help with that."
REASONS = {
    "input": "InputGuardrailTripwireTriggered: Guardrail InputGuardrail triggered tripwire",
    "output": "OutputGuardrailTripwireTriggered: Guardrail OutputGuardrail triggered tripwire",
    "tool_input": "ToolInputGuardrailTripwireTriggered: Tool input guardrail ToolInputGuardrail triggered tripwire",
    "tool_output": "ToolOutputGuardrailTripwireTriggered: Tool output guardrail ToolOutputGuardrail triggered tripwire",
}


def trip(*_):
    return agents.GuardrailFunctionOutput(None, tripwire_triggered=True)


def trip_at_tool(_data):
    return agents.ToolGuardrailFunctionOutput.raise_exception()


@pytest.fixture(scope="module")
def desk():
    with Desk() as desk:
        yield desk


@pytest.fixture(scope="module")
def added(desk):
    checks_input = agents.function_tool(refund, tool_input_guardrails=[agents.ToolInputGuardrail(trip_at_tool)])
    checks_output = agents.function_tool(refund, tool_output_guardrails=[agents.ToolOutputGuardrail(trip_at_tool)])
    changes = {
        "input": {"input_guardrails": [agents.InputGuardrail(trip)]},
        "output": {"output_guardrails": [agents.OutputGuardrail(trip)]},
        "tool_input": {"tools": [checks_input]},
        "tool_output": {"tools": [checks_output]},
    }
    added = {name: desk.app.add(name, desk.build("openai-agents").clone(**changes[name])) for name in changes}

    hands_over = ScriptedProvider(lambda _: Reply("", (ToolCall("1", "transfer_to_input", {}),)))
    added["handoff"] = desk.app.add("handoff", LLMAgent, hands_over, handoffs=["input"])

    async def consult(order: int) -> str:
        """Ask a colleague."""
        return await added["input"].ask("Well?")

    added["asking"] = desk.app.add("asking", desk.build("pydantic-ai", [consult]), retries=0)
    return added


@pytest.fixture(scope="module")
def page_of(desk, added):
    with serving(SimpleNamespace(app=desk.app, agent=None)) as mount:
        yield lambda name: mount(added[name], user=lambda request: "ann", may_approve=[])


@pytest.mark.parametrize("name", REASONS)
def test_each_tripwire_declines_its_task_and_the_chat_shows_a_neutral_sentence(desk, added, page_of, name):
    page = page_of(name)
    answer = page.say("refund:7")
    for message in (answer, page.history()[1]):
        assert (shown(message)[-1], message["metadata"]["status"]) == (NEUTRAL, "blocked")

    with pytest.raises(TaskFailed) as failed:
        added[name].handle(answer["id"]).result()
    assert failed.value.raised(Blocked)
    assert failed.value.reason == f"{REASONS[name]} ({'trip_at_tool' if name.startswith('tool') else 'trip'})"
    view = StoreView(desk.app.tasks.store)
    assert view.status(view.task(answer["id"])) == "declined"


@pytest.mark.parametrize("name", ["handoff", "asking"])
def test_the_tripwire_of_a_specialist_is_neutral_too(page_of, name):
    assert shown(page_of(name).say("consult:7"))[-1] == NEUTRAL
