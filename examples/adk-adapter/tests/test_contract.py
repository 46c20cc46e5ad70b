"""The adapter keeps the contract of agents."""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from google.adk.agents import Agent
from google.adk.integrations.openai import OpenAILlm
from google.adk.runners import InMemoryRunner
from google.adk.tools import FunctionTool
from openai import AsyncOpenAI

from converge.extensions.llm.testing import AgentContract


class TestADK(AgentContract):
    nests_agents = True

    def build(
        self, url: str, instructions: str, tools: Sequence[Callable[..., Any]], needs_approval: Collection[str]
    ) -> Agent:
        model = OpenAILlm(model="gpt-4o-mini", client=AsyncOpenAI(base_url=url, api_key="key"))
        wrapped = [FunctionTool(tool, require_confirmation=tool.__name__ in needs_approval) for tool in tools]
        return Agent(name="clerk", model=model, instruction=instructions, tools=wrapped)

    def build_checked(self, url: str, check: Callable[[str], None]) -> Agent:
        agent = self.build(url, "Answer.", [], ())
        agent.after_model_callback = lambda callback_context, llm_response: check(llm_response.content.parts[0].text)
        return agent

    async def run_alone(self, agent: Agent, prompt: str) -> str:
        events = await InMemoryRunner(agent).run_debug(prompt, quiet=True)
        return events[-1].content.parts[0].text
