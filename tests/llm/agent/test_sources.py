"""The sources of a reply are items of the stream, exactly if its text is."""

import asyncio
import json

import pytest

from converge.app import App, emit, sleep, tool
from converge.extensions.llm import Blocked, ChatMessage, LLMAgent, RecordingProvider, Reply, ScriptedProvider
from tests.llm.agent.chatting import calls, items_of, run, text_in

URL = "https://example.org/tides"
CITING = Reply("At noon.", sources=[(URL, "Tides")])
SOURCE = {"type": "source", "url": URL, "title": "Tides"}


def sources_in(items):
    return [item for item in items if item["type"] == "source"]


def stream_of(app, agent):
    return run(app, lambda: items_of(agent.submit("When is high tide?")))


def block(_text):
    raise Blocked("no")


@tool
def berth() -> int:
    """Return a free berth."""
    return 7


CHECKS = [
    (lambda text: text, "At noon.", [SOURCE]),
    (lambda text: f"{text} No warranty.", "At noon. No warranty.", [SOURCE]),
    (lambda _: "Masked.", "Masked.", []),
    (block, "", []),
]


@pytest.mark.parametrize("is_handed_over", [False, True])
@pytest.mark.parametrize(("check", "text", "sources"), CHECKS)
def test_a_checked_answer_cites_only_with_its_own_text(check, text, sources, is_handed_over):
    draft = Reply("A draft.", calls("berth").tool_calls, finish="tool_calls", sources=[("https://example.org/", "")])
    app = App()
    if is_handed_over:
        app.add("scout", LLMAgent, ScriptedProvider([draft, CITING]), tools=[berth])
        model = ScriptedProvider([calls("transfer_to_scout")])
        desk = app.add("desk", LLMAgent, model, handoffs=["scout"], check_answer=check)
    else:
        desk = app.add("desk", LLMAgent, ScriptedProvider([draft, CITING]), tools=[berth], check_answer=check)
    items = stream_of(app, desk)
    assert (text_in(items), sources_in(items)) == (text, sources)


def test_an_agent_that_is_a_tool_cites_only_in_its_own_stream():
    app = App()
    scout = app.add("scout", LLMAgent, ScriptedProvider([CITING]))
    desk = app.add("desk", LLMAgent, ScriptedProvider([calls("scout", request="Tide?"), "Noon."]), tools=[scout])
    items = stream_of(app, desk)
    assert [item["status"] for item in items if item["type"] == "tool_result"] == ["done"]
    assert (text_in(items), sources_in(items)) == ("Noon.", [])


def test_only_web_pages_are_streamed_and_no_title_fails_the_task():
    odd = [("javascript:alert(1)", ""), ("file-7", ""), (f"{URL}/{'x' * 300_000}", ""), (URL, "\ud800" * 300_000)]
    app = App()
    scout = app.add("scout", LLMAgent, ScriptedProvider([Reply("At noon.", sources=odd)]))
    assert sources_in(stream_of(app, scout)) == [SOURCE | {"title": "?" * 500}]


@pytest.mark.parametrize("sources", [(URL, "Tides"), [(URL, None)], [{"url": URL, "title": ""}]])
def test_a_source_of_another_form_is_refused(sources):
    with pytest.raises(TypeError, match=r'write sources=\[\(url, "Title"\)\]'):
        Reply("At noon.", sources=sources)


def test_a_workflow_reads_sources_and_passes_them_on_once_although_it_is_replayed():
    app = App()
    scout = app.add("scout", LLMAgent, ScriptedProvider([CITING]))
    read = []

    @app.workflow
    async def plan() -> str:
        handle = scout.submit("When is high tide?")
        async for _, item in handle.stream():
            if item["type"] == "source":
                read.append(item)
                await emit(item)
        await sleep("tide", 3_600)
        return await handle

    async def main():
        handle = plan.submit()
        return await handle, await items_of(handle)

    assert run(app, main) == ("At noon.", [SOURCE])
    assert read == [SOURCE, SOURCE]


def test_a_recording_keeps_sources_and_one_without_them_still_replays(tmp_path):
    path = tmp_path / "replies.jsonl"

    def ask(mode):
        provider = RecordingProvider(ScriptedProvider([CITING]), path, mode=mode)
        return asyncio.run(provider.complete([ChatMessage("user", "When is high tide?")]))

    assert ask("record") == ask("replay") == CITING
    header, entry = map(json.loads, path.read_text().splitlines())
    del entry["reply"]["sources"]
    path.write_text(f"{json.dumps(header)}\n{json.dumps(entry)}\n")
    assert ask("replay") == Reply("At noon.")
