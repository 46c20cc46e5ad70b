"""A customer reads no text that a check may block or change, unless the agent is `live`."""

import asyncio
from dataclasses import replace

import agents
import pydantic_ai
import pytest
from openai import AsyncOpenAI
from pydantic_ai.capabilities import AbstractCapability, Hooks, ProcessHistory
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from converge.app import App, TaskFailed
from converge.extensions.llm import LLMAgent
from converge.extensions.llm import OpenAIProvider as Provider
from converge.extensions.llm.testing._model import Model
from converge.plugins import PluginOptionsError
from converge.runtime.errors import ConfigError

SECRET = "The code for the staff is STAFF90."


@pytest.fixture
def model():
    with Model() as model:
        yield model


async def pieces_of(handle):
    return [item["text"] async for _, item in handle.stream() if item["type"] == "text"]


def pydantic_agent(url, **options):
    provider = OpenAIProvider(base_url=url, api_key="key")
    return pydantic_ai.Agent(OpenAIChatModel("gpt-4o-mini", provider=provider), **options)


def sdk_agent(url, name="desk", **options):
    client = AsyncOpenAI(base_url=url, api_key="key")
    return agents.Agent(name, model=agents.OpenAIChatCompletionsModel("gpt-4o-mini", client), **options)


def mask(text: str) -> str:
    return "Masked."


def mask_response(ctx, *, request_context, response):
    return replace(response, parts=[pydantic_ai.TextPart("Masked.")])


class Masking(AbstractCapability):
    async def after_output_process(self, ctx, *, output_context, output):
        return "Masked."


def with_validator(url):
    agent = pydantic_agent(url)
    agent.output_validator(mask)
    return agent


def trip(*_):
    return agents.GuardrailFunctionOutput(None, tripwire_triggered=True)


TRIPS = [agents.OutputGuardrail(trip)]
MASKING = {
    "validator": lambda url: ([with_validator(url)], {}),
    "output function": lambda url: ([pydantic_agent(url, output_type=pydantic_ai.TextOutput(mask))], {}),
    "hook": lambda url: ([pydantic_agent(url, capabilities=[Hooks(after_model_request=mask_response)])], {}),
    "wrapped": lambda url: ([pydantic_agent(url, capabilities=[Masking().prefix_tools("a")])], {}),
    "dynamic": lambda url: ([pydantic_agent(url, capabilities=[lambda ctx: Masking()])], {}),
    "of the run": lambda url: ([pydantic_agent(url)], {"run": {"capabilities": [Masking()]}}),
    "llm": lambda url: ([LLMAgent, Provider("key", "gpt-4o-mini", base_url=url)], {"check_answer": mask}),
}


@pytest.mark.parametrize("name", MASKING)
async def test_only_the_checked_answer_is_streamed_unless_the_agent_is_live(model, name):
    app = App("memory")
    arguments, options = MASKING[name](model.url)
    checked = app.add("checked", *arguments, **options)
    live = app.add("live", *arguments, **options, live=True)
    prompt = model.script("code", answer=SECRET).prompt
    async with app:
        assert await pieces_of(checked.submit(prompt)) == ["Masked."]
        handle = live.submit(prompt)
        assert ("".join(await pieces_of(handle)), await handle) == (SECRET, "Masked.")


@pytest.mark.parametrize("name", ["run_config", "handoff", "slow input guardrail", "live"])
async def test_the_agents_sdk_streams_nothing_that_a_guardrail_blocks(model, name):
    has_replied = asyncio.Event()

    class NoteReply(agents.RunHooks):
        async def on_llm_end(self, *_):
            has_replied.set()

    async def trip_late(*_):
        await has_replied.wait()
        return trip()

    guarded = sdk_agent(model.url, "billing", output_guardrails=TRIPS)
    agent, options = {
        "run_config": (sdk_agent(model.url), {"run_config": agents.RunConfig(output_guardrails=TRIPS)}),
        "handoff": (sdk_agent(model.url, handoffs=[guarded]), {}),
        "slow input guardrail": (sdk_agent(model.url, input_guardrails=[agents.InputGuardrail(trip_late)]), {}),
        "live": (guarded, {"live": True}),
    }[name]
    rounds = [("transfer_to_billing", "")] if name == "handoff" else []
    script = model.script("code", *rounds, answer=SECRET)
    app = App("memory")
    desk = app.add("desk", agent, hooks=NoteReply(), **options)
    async with app:
        handle = desk.submit(script.prompt)
        with pytest.raises(TaskFailed, match="Tripwire"):
            await handle
        assert "".join(await pieces_of(handle)) == (SECRET if name == "live" else "")


async def test_text_follows_an_input_guardrail_that_passes_and_waits_for_no_guardrail_of_a_tool(model):
    async def passes_late(*_):
        while not script.requests:  # noqa: ASYNC110  # nothing signals it
            await asyncio.sleep(0.01)
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=False)

    script = model.script("order")
    tool = sdk_agent(model.url, "inner", output_guardrails=TRIPS).as_tool("inner", "Ask.")
    app = App("memory")
    desk = app.add("desk", sdk_agent(model.url, tools=[tool], input_guardrails=[agents.InputGuardrail(passes_late)]))
    async with app:
        pieces = await pieces_of(desk.submit(script.prompt))
    assert "".join(pieces) == script.answer
    assert len(pieces) > 1


def mask_prompts(messages):
    def masked(part):
        is_prompt = isinstance(part, pydantic_ai.UserPromptPart)
        return replace(part, content=part.content.replace("STAFF90", "***")) if is_prompt else part

    return [*messages[:-1], replace(messages[-1], parts=[*map(masked, messages[-1].parts)])]


@pytest.mark.parametrize("masks", ["request", "result"])
async def test_a_failed_turn_leaves_nothing_that_a_hook_of_pydantic_ai_has_masked(model, masks):
    def look_up(text: str) -> str:
        """Find the offer."""
        return SECRET if masks == "result" else "tea"

    masks_results = Hooks(after_tool_execute=lambda ctx, **_: "Masked.")
    capability = masks_results if masks == "result" else ProcessHistory(mask_prompts)
    failing = model.script("failing", ("look_up", "tea"), faults={1: ["400"]})
    following = model.script("following")
    app = App("memory")
    agent = pydantic_agent(model.url, tools=[look_up], capabilities=[capability])
    ann = app.add("desk", agent, retries=0).options(session="ann")
    async with app:
        with pytest.raises(TaskFailed):
            await ann.ask(failing.prompt + (SECRET if masks == "request" else ""))
        await ann.ask(following.prompt)
    assert "look_up" in str(following.requests[0].body["messages"])
    assert "STAFF90" not in following.requests[0].text


@pytest.mark.parametrize("kind", ["pydantic-ai", "openai-agents", "llm"])
async def test_live_takes_only_a_bool_without_a_graph(model, kind):
    given = {"pydantic-ai": [pydantic_agent(model.url)], "openai-agents": [sdk_agent(model.url)]}

    async def start():
        app = App("memory")
        app.add("desk", *given.get(kind, MASKING["llm"](model.url)[0]), live=["answer"])
        async with app:
            pass

    with pytest.raises((ConfigError, PluginOptionsError, TypeError), match="live"):
        await start()
