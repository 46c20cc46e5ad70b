"""Claude gets back what its own tools have found, and goes on after it has paused."""

import json

import pytest

from converge.app import App, Retry, TaskFailed, tool
from converge.extensions.llm import ChatMessage, LLMAgent, Reply, ScriptedProvider
from tests.llm.providers.calling import HELLO, asking
from tests.llm.providers.raw_replies import sse

SEARCH = {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {"query": "tea"}}
FOUND = {"type": "web_search_tool_result", "tool_use_id": "s", "content": [{"encrypted_content": "sealed"}]}
THOUGHT = {"type": "thinking", "thinking": "", "signature": "signed"}
CALL = {"type": "tool_use", "id": "c", "name": "price", "input": {}}
ANSWER = {"type": "text", "text": "Four euros."}


def reply(reason, *blocks):
    starts = [{"type": "content_block_start", "index": at, "content_block": block} for at, block in enumerate(blocks)]
    return sse(*starts, {"type": "message_delta", "delta": {"stop_reason": reason}}, {"type": "message_stop"})


def last_reply_in(seen):
    turn = next(turn for turn in reversed(seen.body["messages"]) if turn["role"] == "assistant")
    return [{name: value for name, value in block.items() if name != "cache_control"} for block in turn["content"]]


@pytest.mark.quick
async def test_a_paused_reply_goes_back_unchanged_and_is_not_paid_again_by_a_replay():
    pauses = [Retry(after=0)]

    @tool
    async def price() -> int:
        """Return our price."""
        if pauses:
            raise pauses.pop()
        return 5

    async with asking("anthropic") as (server, provider):
        server.will(reply("pause_turn", SEARCH, FOUND), reply("tool_use", SEARCH, FOUND, CALL))
        server.will(reply("end_turn", ANSWER))
        app = App("memory")
        desk = app.add("desk", LLMAgent, provider, tools=[price])
        async with app:
            assert await desk.ask("What does tea cost?") == "Four euros."

    _, after_pause, after_call = server.seen
    assert after_pause.body["messages"][-1]["role"] == "assistant"
    assert last_reply_in(after_pause) == [SEARCH, FOUND]
    assert last_reply_in(after_call) == [SEARCH, FOUND, SEARCH, FOUND, CALL]


async def test_a_page_of_some_megabytes_goes_back_too():
    page = FOUND | {"content": [{"data": "x" * 3_000_000}]}
    async with asking("anthropic") as (server, provider):
        server.will(reply("pause_turn", SEARCH, page), reply("end_turn", ANSWER))
        app = App("memory")
        desk = app.add("desk", LLMAgent, provider)
        async with app:
            assert await desk.ask("Read it.") == "Four euros."

    assert last_reply_in(server.seen[1]) == [SEARCH, page]


@pytest.mark.parametrize(("budget", "calls"), [({"requests": 3}, 3), (None, 50)])
async def test_a_model_that_always_pauses_meets_the_usual_limits(budget, calls):
    asked = []
    app = App("memory")
    desk = app.add("desk", LLMAgent, ScriptedProvider(lambda _: asked.append(1) or Reply("", finish="paused")))
    async with app:
        with pytest.raises(TaskFailed):
            await (desk.options(budget=budget) if budget else desk).ask("Search.")

    assert len(asked) == calls


async def test_a_changed_prompt_loses_the_thinking_and_keeps_what_was_found():
    async with asking("anthropic") as (server, provider):
        server.will(reply("end_turn", THOUGHT, SEARCH, FOUND, ANSWER), reply("end_turn", ANSWER))
        first = await provider.complete([HELLO])
        await provider.complete([ChatMessage("system", "Be brief."), HELLO, first.to_message(), HELLO])

    assert last_reply_in(server.seen[1]) == [SEARCH, FOUND, ANSWER]
    assert "signed" not in json.dumps(server.seen[1].body)
