"""A Pydantic AI agent keeps the contract of agents."""

import pytest
from pydantic_ai import Agent, Tool
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from converge.extensions.llm.testing import AgentContract
from tests.thorough import examples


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
