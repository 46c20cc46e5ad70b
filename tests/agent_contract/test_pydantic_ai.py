"""A Pydantic AI agent keeps the contract of agents."""

import pytest
from pydantic_ai import Agent, Tool
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from converge.extensions.llm.testing import AgentContract
from tests.thorough import examples


@pytest.mark.soak_cases(
    "test_a_given_history_replaces_that_of_the_session",
    "test_the_hidden_inputs_are_declared",
    "test_the_listed_tools_are_those_that_the_model_gets",
    "test_a_backtest_runs_no_tool",
    "test_the_stream_ties_each_result_and_approval_to_its_call",
    "test_a_call_beyond_a_grant_is_refused_and_the_model_goes_on[total]",
    "test_a_tool_that_no_grant_lists_is_not_offered",
    "test_a_grant_holds_in_an_inner_agent[total]",
    "test_each_call_of_a_reply_has_its_own_approval",
    "test_a_denied_tool_does_not_run_and_the_model_is_told_why",
    "test_a_marked_tool_asks_a_person_or_its_agent_does_not_start",
    "test_a_marked_tool_is_refused_in_an_inner_agent[consult_blocking]",
    "test_an_inner_agent_is_charged_once_and_as_billed[consult_blocking]",
    "test_an_inner_agent_stops_at_the_budget[requests]",
    "test_a_session_remembers_its_tool_calls",
    "test_the_sessions_and_inputs_of_two_users_never_mix",
    "test_a_hidden_input_never_reaches_the_model",
    "test_the_next_turn_knows_the_calls_of_a_stopped_turn",
    "test_an_inner_agent_survives_a_cut_stream_and_a_rate_limit",
    "test_each_call_of_an_inner_agent_has_its_own_once_key",
    "test_a_cut_stream_is_charged_and_requested_again",
    "test_a_reply_that_the_server_limits_is_no_result_and_calls_no_tool",
    "test_a_rate_limit_is_waited_out_and_costs_nothing",
    "test_a_vendors_500_is_waited_out",
)
@pytest.mark.quick_cases(
    "test_an_approved_tool_runs_once_and_the_wait_changes_no_request",
    "test_a_marked_tool_is_refused_where_a_task_runs_the_agent",
)
@pytest.mark.guarantee("An agent of another framework", tests=["test_combinations_of_faults_approvals_and_budgets"])
class TestPydanticAI(AgentContract):
    combinations = examples(100)
    nests_agents = True
    runs_workflows = True

    def build(self, url, instructions, tools, needs_approval):
        model = OpenAIChatModel("gpt-4o-mini", provider=OpenAIProvider(base_url=url, api_key="key"))
        tools = [Tool(each, requires_approval=each.__name__ in needs_approval) for each in tools]
        return Agent(model, instructions=instructions, tools=tools)

    def build_checked(self, url, check):
        agent = self.build(url, "Answer.", [], ())
        agent.output_validator(lambda answer: check(answer) or answer)
        return agent

    async def run_alone(self, agent, prompt):
        return (await agent.run(prompt)).output
