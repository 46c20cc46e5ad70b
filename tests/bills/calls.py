"""How a program asks a model with each library, as that library's tutorial does. Each function makes one call."""

import threading
from contextlib import aclosing, closing

import agents
import anthropic
import httpx2
import openai
import pydantic
import pydantic_ai
from attrs import Factory, frozen
from langchain.agents import create_agent
from langchain_anthropic import ChatAnthropic
from langchain_openai import ChatOpenAI, OpenAIEmbeddings
from pydantic_ai.direct import model_request, model_request_stream
from pydantic_ai.embeddings.openai import OpenAIEmbeddingModel
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.anthropic import AnthropicProvider as PydanticAnthropic
from pydantic_ai.providers.openai import OpenAIProvider as PydanticOpenAI

from converge.extensions.llm import AnthropicProvider, ChatMessage, OpenAIProvider, Reservation, Usage, guarded
from tests.bills.vendor import MODELS, PATHS

QUESTION = "What does tea cost?"
MESSAGES = [{"role": "user", "content": QUESTION}]


class Answer(pydantic.BaseModel):
    price: str


@frozen
class Call:
    """What a program is to ask, and where. `url` is the base URL that the vendor's SDK takes."""

    api: str
    url: str
    is_streamed: bool
    is_stopped: bool
    is_guarded: bool = False
    has_text: threading.Event = Factory(threading.Event)

    @property
    def model(self):
        return MODELS[self.api]

    @property
    def body(self):
        """The fields that the API requires."""
        if self.api == "messages":
            return {"model": self.model, "messages": MESSAGES, "max_tokens": 1024}
        if self.api == "chat":
            return {"model": self.model, "messages": MESSAGES}
        return {"model": self.model, "input": QUESTION}

    def see(self, piece):
        if "four euros" in str(piece):
            self.has_text.set()

    async def read(self, stream):
        """Read to the end. If the vendor stalls, that lasts until the task is cancelled."""
        async for piece in stream:
            self.see(piece)

    def read_blocking(self, stream):
        """Read to the end, or only the first text if the call is to be stopped."""
        for piece in stream:
            self.see(piece)
            if self.is_stopped and self.has_text.is_set():
                return


# -- clients, models and agents


def http_client(call, kind=httpx2.AsyncClient):
    """Return a guarded client, or None for the library's own."""
    return guarded(kind()) if call.is_guarded else None


def async_sdk(call):
    kind = anthropic.AsyncAnthropic if call.api == "messages" else openai.AsyncOpenAI
    return kind(base_url=call.url, api_key="key", http_client=http_client(call))


def sync_sdk(call):
    kind = anthropic.Anthropic if call.api == "messages" else openai.OpenAI
    return kind(base_url=call.url, api_key="key", http_client=http_client(call, httpx2.Client))


def endpoint(call, client):
    return client.chat.completions if call.api == "chat" else getattr(client, call.api)


def our_provider(call):
    server = {"client": async_sdk(call)} if call.is_guarded else {"api_key": "key", "base_url": call.url}
    if call.api == "messages":
        return AnthropicProvider(model=call.model, **server)
    return OpenAIProvider(model=call.model, api=call.api, **server)


def pydantic_model(call):
    server = {"base_url": call.url, "api_key": "key", "http_client": http_client(call)}
    if call.api == "messages":
        return AnthropicModel(call.model, provider=PydanticAnthropic(**server))
    kinds = {"chat": OpenAIChatModel, "responses": OpenAIResponsesModel, "embeddings": OpenAIEmbeddingModel}
    return kinds[call.api](call.model, provider=PydanticOpenAI(**server))


def langchain_model(call):
    server = {"model": call.model, "base_url": call.url, "api_key": "key"}
    if call.api == "messages":
        return ChatAnthropic(**server)
    if call.api == "embeddings":
        # The check of the length would download a tokenizer.
        return OpenAIEmbeddings(**server, http_async_client=http_client(call), check_embedding_ctx_length=False)
    return ChatOpenAI(**server, http_async_client=http_client(call), use_responses_api=call.api == "responses")


def pydantic_agent(call):
    return pydantic_ai.Agent(pydantic_model(call), name="desk")


def langchain_agent(call):
    return create_agent(langchain_model(call))


def agents_sdk_agent(call):
    kind = agents.OpenAIChatCompletionsModel if call.api == "chat" else agents.OpenAIResponsesModel
    return agents.Agent("desk", model=kind(call.model, async_sdk(call)))


# -- our providers and the frameworks


async def provider(call):
    messages = [ChatMessage("user", QUESTION)]
    async with aclosing(our_provider(call)) as model:
        if not call.is_streamed:
            await model.complete(messages)
            return
        async with aclosing(model.stream(messages)) as stream:
            await call.read(stream)


async def pydantic_run(call):
    agent = pydantic_agent(call)
    if not call.is_streamed:
        await agent.run(QUESTION)
        return
    async with agent.run_stream(QUESTION) as result:
        await call.read(result.stream_text(debounce_by=None))


async def pydantic_direct(call):
    messages = [pydantic_ai.ModelRequest.user_text_prompt(QUESTION)]
    if not call.is_streamed:
        await model_request(pydantic_model(call), messages)
        return
    async with model_request_stream(pydantic_model(call), messages) as stream:
        await call.read(stream)


async def pydantic_embed(call):
    await pydantic_ai.Embedder(pydantic_model(call)).embed_query(QUESTION)


async def langgraph_run(call):
    agent = langchain_agent(call)
    if call.is_streamed:
        await call.read(agent.astream({"messages": MESSAGES}, stream_mode="messages"))
    else:
        await agent.ainvoke({"messages": MESSAGES})


async def langchain_invoke(call):
    if call.is_streamed:
        await call.read(langchain_model(call).astream(QUESTION))
    else:
        await langchain_model(call).ainvoke(QUESTION)


def langchain_invoke_sync(call):
    if not call.is_streamed:
        langchain_model(call).invoke(QUESTION)
        return
    with closing(langchain_model(call).stream(QUESTION)) as stream:
        call.read_blocking(stream)


async def langchain_embed(call):
    await langchain_model(call).aembed_query(QUESTION)


def langchain_embed_sync(call):
    langchain_model(call).embed_query(QUESTION)


async def agents_sdk_run(call):
    agent = agents_sdk_agent(call)
    if call.is_streamed:
        await call.read(agents.Runner.run_streamed(agent, QUESTION).stream_events())
    else:
        await agents.Runner.run(agent, QUESTION)


# -- the vendors' SDKs

FORMAT_OPTIONS = {"chat": "response_format", "responses": "text_format", "messages": "output_format"}
WITH_USAGE = {"stream_options": {"include_usage": True}}


async def sdk_create(call, **stream_options):
    async with async_sdk(call) as client:
        if not call.is_streamed:
            await endpoint(call, client).create(**call.body)
            return
        async with await endpoint(call, client).create(**call.body, stream=True, **stream_options) as stream:
            await call.read(stream)


def sdk_create_sync(call):
    with sync_sdk(call) as client:
        if not call.is_streamed:
            endpoint(call, client).create(**call.body)
            return
        with endpoint(call, client).create(**call.body, stream=True) as stream:
            call.read_blocking(stream)


async def sdk_create_with_usage(call):
    await sdk_create(call, **WITH_USAGE)


async def sdk_stream(call):
    async with async_sdk(call) as client, endpoint(call, client).stream(**call.body) as stream:
        await call.read(stream)


def sdk_stream_sync(call):
    with sync_sdk(call) as client, endpoint(call, client).stream(**call.body) as stream:
        call.read_blocking(stream)


async def sdk_parse(call):
    async with async_sdk(call) as client:
        await endpoint(call, client).parse(**call.body, **{FORMAT_OPTIONS[call.api]: Answer})


def sdk_parse_sync(call):
    with sync_sdk(call) as client:
        endpoint(call, client).parse(**call.body, **{FORMAT_OPTIONS[call.api]: Answer})


async def sdk_raw_response(call):
    async with async_sdk(call) as client:
        response = await endpoint(call, client).with_raw_response.create(**call.body, stream=call.is_streamed)
        parsed = response.parse()
        if hasattr(parsed, "__await__"):  # Anthropic's SDK
            parsed = await parsed
        if call.is_streamed:
            async with parsed as stream:
                await call.read(stream)


def sdk_raw_response_sync(call):
    with sync_sdk(call) as client:
        parsed = endpoint(call, client).with_raw_response.create(**call.body, stream=call.is_streamed).parse()
        if call.is_streamed:
            with parsed as stream:
                call.read_blocking(stream)


async def sdk_streaming_response(call):
    async with async_sdk(call) as client:
        create = endpoint(call, client).with_streaming_response.create
        async with create(**call.body, stream=call.is_streamed) as response:
            if call.is_streamed:
                await call.read(response.iter_lines())
            else:
                await response.parse()


async def sdk_in_reservation(call):
    """Set `used` from each usage that the vendor reports."""
    options = {}
    if call.is_streamed:
        options = {"stream": True} | (WITH_USAGE if call.api == "chat" else {})
    vendor = "anthropic" if call.api == "messages" else "openai"
    async with async_sdk(call) as client, Reservation(call.model, Usage(10_000, 1024), vendor=vendor) as reservation:
        reply = await endpoint(call, client).create(**call.body, **options)
        if not call.is_streamed:
            reservation.used = usage_of(call.api, reply.usage)
            return
        async with reply as stream:
            async for event in stream:
                holder = getattr(event, "message", None) or getattr(event, "response", None) or event
                if usage := getattr(holder, "usage", None):
                    reservation.used = usage_of(call.api, usage)
                call.see(event)


def usage_of(api, usage):
    if api == "embeddings":
        return Usage(usage.prompt_tokens, 0)
    if api == "chat":
        cached = usage.prompt_tokens_details.cached_tokens
        return Usage(usage.prompt_tokens, usage.completion_tokens, cached_tokens=cached)
    if api == "responses":
        return Usage(usage.input_tokens, usage.output_tokens, cached_tokens=usage.input_tokens_details.cached_tokens)
    cached = usage.cache_read_input_tokens
    written = usage.cache_creation_input_tokens
    sent = usage.input_tokens + cached + written
    return Usage(sent, usage.output_tokens, cached_tokens=cached, cache_write_tokens=written)


# -- no SDK


async def http_post(call):
    url = call.url + PATHS[call.api]
    async with http_client(call) or httpx2.AsyncClient() as client:
        if not call.is_streamed:
            (await client.post(url, json=call.body)).raise_for_status()
            return
        async with client.stream("POST", url, json=call.body | {"stream": True}) as response:
            await call.read(response.raise_for_status().aiter_lines())
