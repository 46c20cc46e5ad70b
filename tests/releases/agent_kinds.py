"""An agent of each kind, as a user adds it, with a function for its model. Runs under releases since d4aac2a.

That function, `decide`, gets the results of this turn's tool calls as texts. It returns the answer, or the name and the
arguments of the next call. Each framework is imported only when it is used, since that takes seconds.
`workflows` are further tools, which a framework gets as they are.
"""

import json
from itertools import takewhile


def this_turn(messages, is_from_user):
    """The messages after the user's latest one."""
    return [*takewhile(lambda message: not is_from_user(message), reversed(messages))][::-1]


def add_llm_agent(app, name, decide, tools, workflows=(), **options):
    from converge.app import tool
    from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall

    def reply(messages):
        turn = this_turn(messages, lambda message: message.role == "user")
        decision = decide([message.content for message in turn if message.role == "tool"])
        if isinstance(decision, str):
            return decision
        return Reply("", (ToolCall(f"call-{len(messages)}", *decision),), finish="tool_calls")

    return app.add(name, LLMAgent, ScriptedProvider(reply), tools=[*map(tool, tools), *workflows], **options)


def add_pydantic_ai(app, name, decide, tools, workflows=(), **options):
    from pydantic_ai import Agent, ModelResponse, TextPart, ToolCallPart
    from pydantic_ai.models.function import FunctionModel

    async def reply(messages, _info):
        parts = [part for message in messages if message.kind == "request" for part in message.parts]
        turn = this_turn(parts, lambda part: part.part_kind == "user-prompt")
        decision = decide([str(part.content) for part in turn])
        if isinstance(decision, str):
            return ModelResponse([TextPart(decision)])
        return ModelResponse([ToolCallPart(*decision, f"call-{len(messages)}")])

    return app.add(name, Agent(FunctionModel(reply), tools=[*tools, *workflows]), **options)


def add_openai_agent(app, name, decide, tools, workflows=(), **options):
    from agents import Agent, Model, ModelResponse, Usage, function_tool, set_tracing_disabled
    from openai.types import responses

    def reply(items):
        turn = [] if isinstance(items, str) else this_turn(items, lambda item: item.get("role") == "user")
        decision = decide([item["output"] for item in turn if item.get("type") == "function_call_output"])
        item_id = f"item-{len(items)}"
        if isinstance(decision, str):
            text = responses.ResponseOutputText(type="output_text", text=decision, annotations=[])
            return responses.ResponseOutputMessage(
                type="message", id=item_id, role="assistant", status="completed", content=[text]
            )
        tool_name, arguments = decision
        return responses.ResponseFunctionToolCall(
            type="function_call", call_id=item_id, name=tool_name, arguments=json.dumps(arguments)
        )

    class Scripted(Model):
        async def get_response(self, system_instructions, input, *_arguments, **_options):  # noqa: A002  # passed by name
            return ModelResponse([reply(input)], Usage(requests=1), None)

        async def stream_response(self, system_instructions, input, *_arguments, **_options):  # noqa: A002  # passed by name
            response = responses.Response(
                id="response",
                object="response",
                created_at=0,
                model="scripted",
                status="completed",
                output=[reply(input)],
                parallel_tool_calls=False,
                tool_choice="auto",
                tools=[],
            )
            yield responses.ResponseCompletedEvent(type="response.completed", response=response, sequence_number=0)

    set_tracing_disabled(True)  # or the SDK sends its traces to OpenAI
    return app.add(name, Agent(name, model=Scripted(), tools=[*map(function_tool, tools), *workflows]), **options)


def add_graph(app, name, decide, tools, workflows=(), **options):
    from langchain_core.language_models import BaseChatModel
    from langchain_core.messages import AIMessage
    from langchain_core.outputs import ChatGeneration, ChatResult
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode, tools_condition

    class Scripted(BaseChatModel):
        @property
        def _llm_type(self):
            return "scripted"

        def _generate(self, messages, *_arguments, **_options):
            turn = this_turn(messages, lambda message: message.type == "human")
            decision = decide([message.content for message in turn if message.type == "tool"])
            if isinstance(decision, str):
                reply = AIMessage(decision)
            else:
                call = {"id": f"call-{len(messages)}", "name": decision[0], "args": decision[1]}
                reply = AIMessage("", tool_calls=[call])
            return ChatResult(generations=[ChatGeneration(message=reply)])

    model = Scripted()

    async def think(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    graph = StateGraph(MessagesState).add_node(think).add_node("tools", ToolNode([*tools, *workflows]))
    graph.add_edge(START, "think").add_conditional_edges("think", tools_condition).add_edge("tools", "think")
    return app.add(name, graph.compile(), **options)


ADD_AGENT = {
    "llm": add_llm_agent,
    "pydantic_ai": add_pydantic_ai,
    "openai_agents": add_openai_agent,
    "langgraph": add_graph,
}
