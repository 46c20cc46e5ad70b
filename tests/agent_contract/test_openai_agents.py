"""An agent of the OpenAI Agents SDK keeps the contract of agents."""

from agents import Agent, GuardrailFunctionOutput, OpenAIChatCompletionsModel, Runner, function_tool, output_guardrail
from agents.tool_context import ToolContext
from openai import AsyncOpenAI

from converge.app import TaskFunction, tool
from converge.extensions.llm.testing import AgentContract
from tests.thorough import examples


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
