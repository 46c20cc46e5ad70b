"""A scripted model and graphs. Child processes import this too, so it does not import pytest."""

import json
import os

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langgraph.graph import START, StateGraph

os.environ["LANGSMITH_TRACING"] = "false"
USAGE = {"input_tokens": 100, "output_tokens": 10, "total_tokens": 110}


class Scripted(BaseChatModel):
    """Replies with `script(messages)`: a text, or tool calls as (name, arguments)."""

    script: object
    calls: list = []  # noqa: RUF012  # pydantic copies it

    @property
    def _llm_type(self):
        return "scripted"

    def _get_ls_params(self, **_):
        return {"ls_model_name": "gpt-4o"}

    def bind_tools(self, tools, **_):
        return self

    def _reply(self, messages):
        self.calls.append(messages)
        reply = self.script(messages)
        if isinstance(reply, str):
            return reply, []
        return "", [{"name": name, "args": args, "id": os.urandom(4).hex()} for name, args in reply]

    def _generate(self, messages, stop=None, run_manager=None, **_):
        text, calls = self._reply(messages)
        return ChatResult(generations=[ChatGeneration(message=AIMessage(text, tool_calls=calls, usage_metadata=USAGE))])

    def _stream(self, messages, stop=None, run_manager=None, **_):
        text, calls = self._reply(messages)
        for piece in filter(None, (text[:3], text[3:])):
            yield ChatGenerationChunk(message=AIMessageChunk(piece))
        chunks = [call | {"args": json.dumps(call["args"]), "index": at} for at, call in enumerate(calls)]
        yield ChatGenerationChunk(message=AIMessageChunk("", tool_call_chunks=chunks, usage_metadata=USAGE))


def in_turns(*replies):
    """A model that gives the reply for the number of replies in its prompt."""
    return Scripted(script=lambda messages: replies[sum(each.type == "ai" for each in messages)])


def chain(state, *nodes, **options):
    return StateGraph(state).add_sequence(nodes).add_edge(START, nodes[0].__name__).compile(**options)


def side_by_side(state, **nodes):
    builder = StateGraph(state)
    for name, node in nodes.items():
        builder.add_node(name, node).add_edge(START, name)
    return builder.compile()
