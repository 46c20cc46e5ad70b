"""An agent of the OpenAI Agents SDK keeps the contract of agents."""

from agents import Agent, OpenAIChatCompletionsModel, Runner, function_tool
from openai import AsyncOpenAI

from converge.extensions.llm.testing import AgentContract
from tests.thorough import examples


class TestOpenAIAgents(AgentContract):
    combinations = examples(100)

    def build(self, url, instructions, tools, needs_approval):
        model = OpenAIChatCompletionsModel("gpt-4o-mini", AsyncOpenAI(base_url=url, api_key="key"))
        tools = [function_tool(each, needs_approval=each.__name__ in needs_approval) for each in tools]
        return Agent("clerk", instructions=instructions, model=model, tools=tools)

    async def run_alone(self, agent, prompt):
        return (await Runner.run(agent, prompt)).final_output
