"""A LangChain agent, which is a LangGraph graph, keeps the contract of agents."""

from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, after_model
from langchain_openai import ChatOpenAI

from converge.extensions.llm.testing import AgentContract
from tests.thorough import examples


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
