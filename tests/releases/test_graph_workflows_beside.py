"""A graph's tool with a workflow as its `coroutine` ran inline in 0.8, and now runs as a subtask."""

import pytest

from tests.releases.side_by_side import SIDE_BY_SIDE, beside_the_previous_release, output_of

pytestmark = [*SIDE_BY_SIDE, beside_the_previous_release, pytest.mark.parametrize("kind", ["sqlite"])]

# The model pays for two orders, one after the other. With "pause", the worker stops inside the first payment.
CLERK = """
import asyncio, sys
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import StructuredTool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from converge.app import App, Retry, current_call

class Model(BaseChatModel):
    _llm_type = "scripted"

    def bind_tools(self, tools, **_):
        return self

    def _generate(self, messages, stop=None, run_manager=None, **_):
        order = sum(message.type == "ai" for message in messages)
        calls = [{"name": "pay", "args": {"order": order}, "id": str(order)}] if order < 2 else []
        return ChatResult(generations=[ChatGeneration(message=AIMessage("Done.", tool_calls=calls))])

app = App()
paused = asyncio.Event()

@app.workflow
async def pay(order: int) -> str:
    '''Pay for an order.'''
    print("paid", order, current_call().once_key, current_call().task_id, flush=True)
    if sys.argv[1] == "pause":
        paused.set()
        raise Retry("the bank is closed", after=3)
    return "paid"

async def ask_model(state):
    return {"messages": [await Model().ainvoke(state["messages"])]}

graph = StateGraph(MessagesState)
graph.add_node("model", ask_model)
graph.add_node("tools", ToolNode([StructuredTool.from_function(coroutine=pay)]))
graph.add_edge(START, "model")
graph.add_conditional_edges("model", tools_condition)
graph.add_edge("tools", "model")
clerk = app.add("clerk", graph.compile())

async def main():
    handle = await clerk.options(key="pay").submit("Go.").stored()
    print("agent", handle.id, flush=True)
    await (paused.wait() if sys.argv[1] == "pause" else handle)

app.run(main())
"""


def run(side, action):
    """Return the id of the agent's task, and the order, the key and the task id of each payment."""
    lines = [line.split() for line in output_of(side.run("-c", CLERK, action)).splitlines()]
    [agent] = [words[1] for words in lines if words[:1] == ["agent"]]
    return agent, [words[1:] for words in lines if words[:1] == ["paid"]]


def test_a_call_that_began_inline_keeps_its_key_and_the_next_is_a_subtask(old, new):
    agent, [begun] = run(old, "pause")
    _, [resumed, following] = run(new, "finish")
    assert resumed == begun
    assert begun[2] == agent
    assert following[2] != agent
