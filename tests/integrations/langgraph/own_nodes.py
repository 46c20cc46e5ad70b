"""A graph of the shape that LangGraph's quickstart teaches: its tool node passes on only the arguments of a call.

Child processes import this too, so it does not import pytest.
"""

import operator
from typing import Annotated, TypedDict

from langchain_core.messages import ToolMessage
from langgraph.graph import END, START, StateGraph


class Desk(TypedDict):
    messages: Annotated[list, operator.add]


def graph_with_own_node(model, tools, *, allows=lambda _call: True, **options):
    """`allows` is called in the tool node, before each call."""
    by_name = {tool.name: tool for tool in tools}
    bound = model.bind_tools(tools)

    def think(state):
        return {"messages": [bound.invoke(state["messages"])]}

    def act(state):
        results = []
        for call in state["messages"][-1].tool_calls:
            said = by_name[call["name"]].invoke(call["args"]) if allows(call) else "denied"
            results.append(ToolMessage(said, tool_call_id=call["id"]))
        return {"messages": results}

    builder = StateGraph(Desk).add_node(think).add_node(act).add_edge(START, "think").add_edge("act", "think")
    builder.add_conditional_edges("think", lambda state: "act" if state["messages"][-1].tool_calls else END)
    return builder.compile(**options)
