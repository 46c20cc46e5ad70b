"""An agent of the OpenAI Agents SDK keeps the contract of agents."""

import pytest
from agents import Agent, GuardrailFunctionOutput, OpenAIChatCompletionsModel, Runner, function_tool, output_guardrail
from agents.tool_context import ToolContext
from openai import AsyncOpenAI

from converge.app import TaskFunction, tool
from converge.extensions.llm.testing import AgentContract
from tests.thorough import examples


@pytest.mark.soak_cases(
    "test_a_given_history_replaces_that_of_the_session",
    "test_the_hidden_inputs_are_declared",
    "test_the_listed_tools_are_those_that_the_model_gets",
    "test_a_backtest_runs_no_tool",
    "test_nothing_is_requested_after_a_cancel[consult_blocking]",
    "test_the_option_timeout_ends_a_task_whose_model_hangs",
    "test_a_failed_call_does_not_double_the_call_beside_it",
    "test_the_stream_ties_each_result_and_approval_to_its_call",
    "test_a_call_beyond_a_grant_is_refused_and_the_model_goes_on[total]",
    "test_a_tool_that_no_grant_lists_is_not_offered",
    "test_a_grant_holds_where_a_task_runs_the_agent[total]",
    "test_each_call_of_a_reply_has_its_own_approval",
    "test_a_denied_tool_does_not_run_and_the_model_is_told_why",
    "test_a_marked_tool_asks_a_person_or_its_agent_does_not_start",
    "test_a_marked_tool_is_refused_in_an_inner_agent[consult_blocking]",
    "test_a_marked_tool_is_refused_where_a_task_runs_the_agent",
    "test_no_request_begins_past_the_budget[requests]",
    "test_an_inner_agent_is_charged_once_and_as_billed[consult]",
    "test_a_session_remembers_its_tool_calls",
    "test_the_sessions_and_inputs_of_two_users_never_mix",
    "test_a_hidden_input_never_reaches_the_model",
    "test_the_next_turn_knows_the_calls_of_a_stopped_turn",
    "test_an_inner_agent_survives_a_cut_stream_and_a_rate_limit",
    "test_each_call_of_an_inner_agent_has_its_own_once_key[consult_blocking]",
    "test_a_cut_stream_is_charged_and_requested_again",
    "test_a_reply_that_the_server_limits_is_no_result_and_calls_no_tool",
    "test_a_rate_limit_is_waited_out_and_costs_nothing",
    "test_a_vendors_500_is_waited_out",
)
@pytest.mark.quick_cases("test_an_approved_tool_runs_once_and_the_wait_changes_no_request")
class TestOpenAIAgents(AgentContract):
    combinations = examples(100)
    nests_agents = True
    runs_workflows = True

    def build(self, url, instructions, tools, needs_approval):
        model = OpenAIChatCompletionsModel("gpt-4o-mini", AsyncOpenAI(base_url=url, api_key="key"))

        def as_tool(function):
            if isinstance(function, TaskFunction):
                return function
            return function_tool(function, needs_approval=function.__name__ in needs_approval)

        return Agent("clerk", instructions=instructions, model=model, tools=[*map(as_tool, tools)])

    def build_checked(self, url, check):
        @output_guardrail
        def guardrail(_context, _agent, answer):
            return GuardrailFunctionOutput(check(answer), tripwire_triggered=False)

        return self.build(url, "Answer.", [], ()).clone(output_guardrails=[guardrail])

    async def run_alone(self, agent, prompt):
        return (await Runner.run(agent, prompt)).final_output


async def test_the_sdk_awaits_an_async_tool_of_converge():
    @tool(read_only=True)
    async def double(number: int) -> int:
        """Double it."""
        return 2 * number

    arguments = '{"number": 4}'
    context = ToolContext(None, tool_name="double", tool_call_id="1", tool_arguments=arguments)
    assert await function_tool(double).on_invoke_tool(context, arguments) == 8
