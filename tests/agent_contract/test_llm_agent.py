"""`LLMAgent` keeps the contract of agents."""

import asyncio
import inspect
import itertools
import json

import pytest

from converge.app import TaskFunction
from converge.core.clock import SystemClock
from converge.core.tools import tool
from converge.extensions.llm import ChatMessage, LLMAgent, MemoryWindow, OpenAIProvider, RetryingProvider, ToolSpec
from converge.extensions.llm.testing import AgentContract
from tests.thorough import examples


class Hurried(SystemClock):
    """Two minutes pass between two readings. `LLMAgent` pauses for seconds, whatever the vendor asks for."""

    monotonic = staticmethod(itertools.count(0.0, 120.0).__next__)


@pytest.mark.soak_cases(
    "test_the_option_timeout_ends_a_task_whose_model_hangs",
    "test_a_failed_call_does_not_double_the_call_beside_it",
    "test_each_call_of_a_reply_has_its_own_approval",
    "test_a_marked_tool_asks_a_person_or_its_agent_does_not_start",
    "test_an_inner_agent_is_charged_once_and_as_billed[consult_blocking]",
    "test_an_inner_agent_stops_at_the_budget[requests]",
    "test_the_sessions_and_inputs_of_two_users_never_mix",
)
@pytest.mark.quick_cases(
    "test_the_stream_ties_each_result_and_approval_to_its_call",
    "test_an_approved_tool_runs_once_and_the_wait_changes_no_request",
    "test_no_request_begins_past_the_budget",
    "test_a_session_remembers_its_tool_calls",
)
class TestLLMAgent(AgentContract):
    combinations = examples(100)
    runs_workflows = True

    def build(self, url, instructions, tools, needs_approval):
        return OpenAIProvider("key", "gpt-4o-mini", base_url=url), instructions, tools, needs_approval

    def build_checked(self, url, check):
        return {"model": OpenAIProvider("key", "gpt-4o-mini", base_url=url), "check_answer": check}

    def add(self, app, name, agent, **options):
        if isinstance(agent, dict):
            return app.add(name, LLMAgent, **agent, **options)
        provider, instructions, tools, names = agent

        class Clerk(LLMAgent):
            needs_approval = tuple(f"InvokeTool:{each}" for each in names)

        options["memory"] = MemoryWindow(tool_calls=True)
        tools = [function if isinstance(function, TaskFunction) else tool(function) for function in tools]
        return app.add(name, Clerk, provider, instructions, tools=tools, clock=Hurried(), **options)

    async def run_alone(self, agent, prompt):
        """An `LLMAgent` runs only as a worker, so this is a plain loop around its provider, with retries."""
        provider, instructions, tools, _ = agent
        provider = RetryingProvider(provider, attempts=5, sleep=lambda _: asyncio.sleep(0))
        functions = {each.__name__: each for each in tools}
        specs = [ToolSpec(each.name, each.description, each.parameters) for each in map(tool, tools)]
        specs.sort(key=lambda spec: spec.name)
        messages = [ChatMessage("system", instructions), ChatMessage("user", prompt)]
        while (reply := await provider.complete(messages, tools=specs, max_output_tokens=4096)).tool_calls:
            messages.append(reply.to_message())
            for call in reply.tool_calls:
                result = functions[call.name](**call.arguments)
                result = await result if inspect.isawaitable(result) else result
                content = result if isinstance(result, str) else json.dumps(result)
                messages.append(ChatMessage("tool", content, tool_call_id=call.id))
        return reply.text

    def comparable(self, request):
        """`LLMAgent` tells the model how to say that it cannot do a task."""
        system, *others = request["messages"]
        instructions = system["content"].partition("\n\nIf you cannot do the task")[0]
        return super().comparable(request) | {"messages": [system | {"content": instructions}, *others]}
