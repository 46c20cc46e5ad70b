"""What holds for the contract of agents in this repository."""

import os
import re

import pytest

# The frameworks would go online. Worker processes inherit these too.
os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"
os.environ["PYDANTIC_AI_NO_VERSION_CHECK"] = "1"

# `make test` runs a scenario that takes seconds for one kind of agent, and leaves out some variants.
SOAK = re.compile(
    r"""
      Test(?!LLMAgent)\w+::test_after_kill_9_only
    | under_a_new_key\[same_words]
    | Test(?!PydanticAI)\w+::test_combinations
    | Test(?!PydanticAI)\w+::test_the_option_retries
    | as_the_agent_alone\[plain]
    | stops_at_the_budget\[tokens]
    | after_a_cancel\[consult]
    | Test(?!LLMAgent|LangGraph)\w+::test_after_kill_9_inside_a_tool
    | Test(?!LLMAgent)\w+::test_a_backtest_sends_only
    | ::test_a_grant_holds_(in_an_inner_agent|where_a_task_runs_the_agent)\[(unlisted|limit)]
    | marked_tool_is_refused_in_an_inner_agent\[consult]
    """,
    re.VERBOSE,
)


def pytest_itemcollected(item):
    if SOAK.search(item.nodeid):
        item.add_marker(pytest.mark.soak)
