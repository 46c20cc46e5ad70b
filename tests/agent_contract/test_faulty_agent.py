"""The contract finds the faults of an agent that was joined without care, and blames it for no others."""

import asyncio
import inspect
import json
from functools import wraps

import pytest
from openai import AsyncOpenAI

from converge.app import TaskFailed, Worker
from converge.extensions.llm.testing import AgentContract

pytestmark = pytest.mark.soak


async def converse(url, tools, messages, **settings):
    """The usual loop, which believes any reply."""
    functions = {each.__name__: each for each in tools}
    async with AsyncOpenAI(base_url=url, api_key="key") as client:
        while True:
            text, call = "", None
            async for chunk in await client.chat.completions.create(
                model="any", messages=messages, stream=True, **settings
            ):
                delta = chunk.choices[0].delta
                text += delta.content or ""
                for piece in delta.tool_calls or ():
                    call = call or {"id": piece.id, "function": {"name": piece.function.name, "arguments": ""}}
                    call["function"]["arguments"] += piece.function.arguments
            messages.append({"role": "assistant", "content": text, "tool_calls": [call] if call else []})
            if call is None:
                return text
            function, arguments = functions[call["function"]["name"]], json.loads(call["function"]["arguments"])
            result = await asyncio.to_thread(function, **arguments)
            result = await result if inspect.isawaitable(result) else result
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": result})


class Careless(Worker):
    """Has one history for all users, changes a setting, records and charges nothing, and ignores a cancel."""

    def __init__(self, identity, url, instructions, tools, concurrency=1, hidden=()):
        super().__init__(identity)
        self.concurrency = concurrency
        self.url = url
        self.functions = tools
        self.history = [{"role": "system", "content": instructions}]

    async def work(self, task):
        question = {"role": "user", "content": f"{task.objective} {task.inputs or ''}".strip()}
        messages = [*self.history, question]
        answer = await asyncio.shield(converse(self.url, self.functions, messages, temperature=0))
        self.history += [question, messages[-1]]
        return answer


class TestCareless(AgentContract):
    has_output_checks = False

    def build(self, url, instructions, tools, needs_approval):
        return url, instructions, tools

    def add(self, app, name, agent, **options):
        return app.add(name, Careless, *agent, **options)

    async def run_alone(self, agent, prompt):
        url, instructions, tools = agent
        messages = [{"role": "system", "content": instructions}, {"role": "user", "content": prompt}]
        return await converse(url, tools, messages)


FINDINGS = {
    "a_worker_sends_the_same_requests_as_the_agent_alone": "temperature",
    "a_cut_stream_is_charged_and_requested_again": "JSONDecodeError",
    "a_reply_that_the_server_limits_is_no_result_and_calls_no_tool": "should have failed, but its result is 'Job text",
    "a_rate_limit_is_waited_out_and_costs_nothing": "429",
    "a_session_remembers_its_tool_calls": "offer-for-tea",
    "a_long_session_goes_on_when_the_context_is_full": "maximum context length",
    "the_sessions_and_inputs_of_two_users_never_mix": "'bertil' not in",
    "a_hidden_input_never_reaches_the_model": r"\(True, True\)",
    "no_request_begins_past_the_budget": "should have failed",
    "an_inner_agent_is_charged_once_and_as_billed": "nothing was charged",
    "an_inner_agent_stops_at_the_budget": "should have failed",
    "an_approved_tool_runs_once_and_the_wait_changes_no_request": "ended too early",
    "each_call_of_a_reply_has_its_own_approval": "JSONDecodeError",
    "an_inner_agent_survives_a_cut_stream_and_a_rate_limit": "429",
    "a_denied_tool_does_not_run_and_the_model_is_told_why": "ended too early",
    "nothing_is_requested_after_a_cancel": r"\(2, 'whole'\)",
    "the_option_retries_resumes_at_the_failed_request": r"\(0, 'whole'\) != \(1, 'whole'\)",
    "after_kill_9_only_the_request_in_flight_is_repeated": r"\(0, 'whole'\) != \(2, 'whole'\)",
    "combinations_of_faults_approvals_and_budgets": "seed 0",
    "it_votes": "None == 'no'",
    "the_agent_declares_its_traits": "Careless declares no traits",
    "the_hidden_inputs_are_declared": "would show a hidden input",
    "after_kill_9_inside_a_tool_it_runs_again_with_the_same_once_key": "repeat only the interrupted call",
    "a_failed_call_does_not_double_the_call_beside_it": "JSONDecodeError",
    "the_stream_ties_each_result_and_approval_to_its_call": "a chat cannot show these calls",
    "a_call_beyond_a_grant_is_refused_and_the_model_goes_on": "a model has passed its grant",
    "a_tool_that_no_grant_lists_is_not_offered": "offer a tool only if",
    "a_grant_holds_in_an_inner_agent": "a model has passed its grant",
    "a_grant_holds_where_a_task_runs_the_agent": "a model has passed its grant",
    "a_marked_tool_asks_a_person_or_its_agent_does_not_start": "asks once for each call",
    "a_marked_tool_is_refused_in_an_inner_agent": "not offered a marked tool",
    "a_marked_tool_is_refused_where_a_task_runs_the_agent": "not offered a marked tool",
    "the_next_turn_knows_the_calls_of_a_stopped_turn": "Conversation.admit",
    "a_vendors_500_is_waited_out": "InternalServerError",
}
"""What each scenario must report. The agent passes the others."""


def failing(scenario, finding):
    @wraps(scenario)
    def test(*args, **kwargs):
        with pytest.raises((AssertionError, TaskFailed), match=finding):
            scenario(*args, **kwargs)

    return test


for name, finding in FINDINGS.items():
    setattr(TestCareless, f"test_{name}", failing(getattr(AgentContract, f"test_{name}"), finding))
