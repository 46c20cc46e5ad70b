"""The rows of the table: each library's call, in each place of a program, over each route to the vendor."""

import inspect
lazy from collections.abc import Callable

from attrs import evolve, frozen
from langgraph.graph import START, MessagesState, StateGraph

from converge.app import tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall, Usage, relay
from converge.pydantic_ai import durable
from tests.bills import calls

OPENAI = ("chat", "responses")
TEXT = (*OPENAI, "messages")
EMBEDDINGS = ("embeddings",)
ALL = (*TEXT, *EMBEDDINGS)

WHOLE = ("plain", "replayed")
STREAMS = ("streamed", "stopped", "replayed")
MODES = ("plain", "streamed", "stopped", "replayed")

SCRIPTED_MODEL = "gpt-4o"
"""The model that calls a tool. It has a list price, and never reaches the vendor."""


@frozen
class Way:
    """`place(app, use, call, after_call)` adds to the app what makes the call, and returns what the user submits."""

    place: Callable
    use: Callable
    apis: tuple[str, ...] = TEXT
    modes: tuple[str, ...] = MODES
    is_guarded: bool = False
    has_extras: bool = True

    @property
    def is_blocking(self):
        return self.place in (in_task, behind_relay) and not inspect.iscoroutinefunction(self.use)


# -- places. Each runs `after_call`, which fails once if the cell is replayed.


def in_task(app, use, call, after_call):
    async def ask(_question: str) -> None:
        await use(call)
        after_call()

    def ask_blocking(_question: str) -> None:
        use(call)
        after_call()

    return app.task(retries=1, backoff=0)(ask if inspect.iscoroutinefunction(use) else ask_blocking)


def behind_relay(app, use, call, after_call):
    async def ask(call):
        async with relay(call.url) as url:
            await use(evolve(call, url=url))

    def ask_blocking(call):
        with relay(call.url) as url:
            use(evolve(call, url=url))

    return in_task(app, ask if inspect.iscoroutinefunction(use) else ask_blocking, call, after_call)


def in_workflow(app, ask, after_call):
    @app.workflow(retries=1, backoff=0)
    async def flow(question: str) -> None:
        await ask(question)
        after_call()

    return flow


def in_step(app, use, call, after_call):
    @app.step
    async def think(_question: str) -> None:
        await use(call)

    return in_workflow(app, think, after_call)


def as_durable(app, make_agent, call, after_call):
    agent = make_agent(call)
    return in_workflow(app, lambda question: durable(agent).run(question), after_call)


def asked(app, agent, call, after_call):
    """Return the agent itself if the user reads its stream, and else a workflow that asks it."""
    return agent if call.is_streamed else in_workflow(app, agent.ask, after_call)


def as_llm_agent(app, make_provider, call, after_call):
    return asked(app, app.add("desk", LLMAgent, make_provider(call)), call, after_call)


def as_added_agent(app, make_agent, call, after_call):
    return asked(app, app.add("desk", make_agent(call)), call, after_call)


def in_node(app, use, call, after_call):
    async def think(_state):
        await use(call)
        return {"messages": [("assistant", "Done.")]}

    graph = StateGraph(MessagesState).add_node("think", think).add_edge(START, "think").compile()
    return asked(app, app.add("desk", graph), call, after_call)


def in_tool(app, use, call, after_call):
    @tool
    async def think() -> None:
        """Think."""
        await use(call)

    usage = Usage(10, 5)
    replies = [Reply("", (ToolCall("c1", "think", {}),), usage=usage), Reply("Done.", usage=usage)]
    agent = app.add("desk", LLMAgent, ScriptedProvider(replies, model=SCRIPTED_MODEL), tools=[think])
    return asked(app, agent, call, after_call)


WAYS = {
    # Added agents
    "added_llm_agent": Way(as_llm_agent, calls.our_provider),
    "added_pydantic_ai": Way(as_added_agent, calls.pydantic_agent),
    "added_langgraph": Way(as_added_agent, calls.langchain_agent),
    "added_agents_sdk": Way(as_added_agent, calls.agents_sdk_agent, OPENAI),
    "durable_pydantic_ai": Way(as_durable, calls.pydantic_agent, modes=WHOLE),
    # Our providers and the frameworks, in a task
    "task_provider": Way(in_task, calls.provider),
    "task_pydantic_ai": Way(in_task, calls.pydantic_run),
    "task_pydantic_direct": Way(in_task, calls.pydantic_direct),
    "task_pydantic_embedder": Way(in_task, calls.pydantic_embed, EMBEDDINGS),
    "task_langgraph": Way(in_task, calls.langgraph_run),
    "task_langchain": Way(in_task, calls.langchain_invoke),
    "task_langchain_blocking": Way(in_task, calls.langchain_invoke_sync),
    "task_langchain_embedder": Way(in_task, calls.langchain_embed, EMBEDDINGS),
    "task_langchain_embedder_blocking": Way(in_task, calls.langchain_embed_sync, EMBEDDINGS),
    "task_agents_sdk": Way(in_task, calls.agents_sdk_run, OPENAI),
    # The vendors' SDKs
    "sdk_create": Way(in_task, calls.sdk_create, ALL),
    "sdk_create_blocking": Way(in_task, calls.sdk_create_sync, ALL),
    "sdk_include_usage": Way(in_task, calls.sdk_create_with_usage, ("chat",), STREAMS),
    "sdk_stream_helper": Way(in_task, calls.sdk_stream, modes=STREAMS),
    "sdk_stream_helper_blocking": Way(in_task, calls.sdk_stream_sync, modes=STREAMS),
    "sdk_parse": Way(in_task, calls.sdk_parse, modes=WHOLE),
    "sdk_parse_blocking": Way(in_task, calls.sdk_parse_sync, modes=WHOLE),
    "sdk_raw_response": Way(in_task, calls.sdk_raw_response),
    "sdk_raw_response_blocking": Way(in_task, calls.sdk_raw_response_sync),
    "sdk_streaming_response": Way(in_task, calls.sdk_streaming_response),
    "sdk_in_node": Way(in_node, calls.sdk_create, ALL),
    "sdk_in_tool": Way(in_tool, calls.sdk_create, ALL),
    "sdk_in_step": Way(in_step, calls.sdk_create, ALL),
    # The program states the usage itself, and a `Usage` has no field for a tier or a search.
    "sdk_in_reservation": Way(in_task, calls.sdk_in_reservation, ALL, has_extras=False),
    # A guarded client. `ChatAnthropic` takes no HTTP client.
    "guarded_http": Way(in_task, calls.http_post, ALL, is_guarded=True),
    "guarded_sdk": Way(in_task, calls.sdk_create, ALL, is_guarded=True),
    "guarded_sdk_blocking": Way(in_task, calls.sdk_create_sync, ALL, is_guarded=True),
    "guarded_provider": Way(in_task, calls.provider, is_guarded=True),
    "guarded_pydantic_ai": Way(in_task, calls.pydantic_run, is_guarded=True),
    "guarded_added_pydantic_ai": Way(as_added_agent, calls.pydantic_agent, is_guarded=True),
    "guarded_langgraph": Way(in_task, calls.langgraph_run, OPENAI, is_guarded=True),
    "guarded_langchain_embedder": Way(in_task, calls.langchain_embed, EMBEDDINGS, is_guarded=True),
    "guarded_agents_sdk": Way(in_task, calls.agents_sdk_run, OPENAI, is_guarded=True),
    # The relay
    "relay_http": Way(behind_relay, calls.http_post, ALL),
    "relay_sdk": Way(behind_relay, calls.sdk_create, ALL),
    "relay_sdk_blocking": Way(behind_relay, calls.sdk_create_sync, ALL),
    "relay_guarded_sdk": Way(behind_relay, calls.sdk_create, ALL, is_guarded=True),
    "relay_provider": Way(behind_relay, calls.provider),
    "relay_pydantic_ai": Way(behind_relay, calls.pydantic_run),
    "relay_langgraph": Way(behind_relay, calls.langgraph_run),
    "relay_agents_sdk": Way(behind_relay, calls.agents_sdk_run, OPENAI),
}
