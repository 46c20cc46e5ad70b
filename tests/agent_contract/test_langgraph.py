"""A LangChain agent, which is a LangGraph graph, keeps the contract of agents."""

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, after_model
from langchain_openai import ChatOpenAI

from converge.extensions.llm.testing import AgentContract
from tests.thorough import examples


@pytest.mark.soak_cases(
    "test_a_given_history_replaces_that_of_the_session",
    "test_the_hidden_inputs_are_declared",
    "test_the_listed_tools_are_those_that_the_model_gets",
    "test_a_backtest_runs_no_tool",
    "test_the_option_timeout_ends_a_task_whose_model_hangs",
    "test_after_kill_9_inside_a_tool_it_runs_again_with_the_same_once_key",
    "test_a_failed_call_does_not_double_the_call_beside_it",
    "test_a_call_beyond_a_grant_is_refused_and_the_model_goes_on[total]",
    "test_a_tool_that_no_grant_lists_is_not_offered",
    "test_a_grant_holds_in_an_inner_agent[total]",
    "test_a_denied_tool_does_not_run_and_the_model_is_told_why",
    "test_no_request_begins_past_the_budget[requests]",
    "test_an_inner_agent_is_charged_once_and_as_billed[consult_blocking]",
    "test_a_session_remembers_its_tool_calls",
    "test_a_hidden_input_never_reaches_the_model",
    "test_the_next_turn_knows_the_calls_of_a_stopped_turn",
    "test_an_inner_agent_survives_a_cut_stream_and_a_rate_limit",
    "test_each_call_of_an_inner_agent_has_its_own_once_key",
    "test_a_cut_stream_is_charged_and_requested_again",
    "test_a_rate_limit_is_waited_out_and_costs_nothing",
    "test_a_vendors_500_is_waited_out",
)
@pytest.mark.quick_cases("test_an_approved_tool_runs_once_and_the_wait_changes_no_request")
class TestLangGraph(AgentContract):
    combinations = examples(100)
    nests_agents = True
    runs_workflows = True

    def build(self, url, instructions, tools, needs_approval):
        model = ChatOpenAI(model="gpt-4o-mini", base_url=url, api_key="key")
        asks = {name: {"allowed_decisions": ["approve", "reject"]} for name in needs_approval}
        middleware = [HumanInTheLoopMiddleware(asks)] if asks else []
        return create_agent(model, tools, system_prompt=instructions, middleware=middleware)

    def build_checked(self, url, check):
        guardrail = after_model(lambda state, _runtime: check(state["messages"][-1].text), name="guardrail")
        return create_agent(ChatOpenAI(model="gpt-4o-mini", base_url=url, api_key="key"), middleware=[guardrail])

    async def run_alone(self, agent, prompt):
        return (await agent.ainvoke({"messages": [("user", prompt)]}))["messages"][-1].text
