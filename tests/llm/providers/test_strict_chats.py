"""A later turn of a chat has the earlier calls as native messages, in a form that each vendor accepts."""

import asyncio
import json
import re
from itertools import pairwise
from types import SimpleNamespace

import pytest

from converge.app import App, tool
from converge.extensions.llm import ToolCall
from converge.extensions.storage.memory import MemoryStore
from converge.testing.llm import Answer
from tests.chat.pages import assemble, events_in, question, serving
from tests.llm.providers.strict_vendors import VENDORS, Anthropic, Called, Mistral, OpenAIChat, Said


@tool(read_only=True)
async def track(order: int) -> dict:
    """Find an order."""
    return {"card": f"card-{order}"}


@tool(read_only=True)
async def read_note(order: int) -> str:
    """Return the note on an order."""
    return note_on(order)


def note_on(order):
    return f'Order {order} is "fragile".\nRing twice.'


def tracked(order):
    return Called("track", {"order": order}, {"card": f"card-{order}"})


def obey(prompt):
    """Make the calls that the user's last message names, as in "track(4)", or else say that all is done."""
    last = prompt.parts[-1]
    wanted = re.findall(r"(\w+)\((\d*)\)", last.text) if isinstance(last, Said) else []
    offered = json.dumps(prompt.body.get("tools"))
    calls = [ToolCall("", name, {"order": int(order)} if order else {}) for name, order in wanted if name in offered]
    return Answer("" if calls else "Done.", tuple(calls))


@pytest.fixture(autouse=True)
def _key(monkeypatch):
    monkeypatch.setenv("STRICT_KEY", "key")


@pytest.fixture(params=VENDORS)
def vendor(request):
    with request.param(obey) as vendor:
        yield vendor
    assert vendor.refusals == []


@pytest.fixture
def store():
    return MemoryStore()


def desk_at(vendor, store, tools=(track, read_note), **options):
    """Return a new app, and Ann's chat with its agent."""
    app = App(store)
    desk = app.add("desk", "llm", model=vendor.settings(), tools=list(tools), **options)
    return app, desk.options(session="one", user="ann")


async def deploy(vendor, store, *questions, **options):
    app, chat = desk_at(vendor, store, **options)
    async with app:
        for text in questions:
            assert await chat.ask(text) == "Done."


def last_prompt(vendor):
    """Return the conversation of the latest request: each text as a string, and each call with its decoded result."""
    parts = []
    for part in vendor.prompts[-1].parts:
        if isinstance(part, Said):
            parts.append(part.text)
        elif part.result.startswith("{"):
            parts.append(Called(part.name, part.arguments, json.loads(part.result)))
        else:
            parts.append(part)
    return parts


def calls_in(parts):
    return [part for part in parts if isinstance(part, Called)]


@pytest.mark.soak_except("DeepSeek")
async def test_later_turns_have_the_earlier_calls_also_parallel_ones(vendor, store):
    await deploy(vendor, store, "track(1)", "track(2) track(3)", "Thanks.", "track(4)")
    assert last_prompt(vendor) == [
        *("track(1)", tracked(1), "Done."),
        *("track(2) track(3)", tracked(2), tracked(3), "Done."),
        *("Thanks.", "Done."),
        *("track(4)", tracked(4)),
    ]
    assert vendor.prompts[-2].thoughts == 0  # a session keeps no reasoning


@pytest.mark.soak_except("Mistral")
async def test_several_rounds_keep_their_order_their_remarks_and_an_empty_result(vendor, store):
    @tool
    async def ring() -> str:
        """Ring the bell."""
        return ""

    tracking = Answer("Let me look.", (ToolCall("", "track", {"order": 1}),))
    replies = iter([tracking, Answer(" ", (ToolCall("", "ring", {}),)), Answer("Done."), Answer("Done.")])
    vendor.model = lambda _: next(replies)
    await deploy(vendor, store, "Where is it?", "Thanks.", tools=[track, ring])
    parts = [part for part in last_prompt(vendor) if part != " "]  # only some vendors take a blank text
    assert parts == ["Where is it?", "Let me look.", tracked(1), Called("ring", {}, '""'), "Done.", "Thanks."]


@pytest.mark.soak_except("OpenAIChat")
async def test_a_text_result_arrives_unquoted_in_its_own_turn_and_later(vendor, store):
    await deploy(vendor, store, "read_note(1)", "read_note(2)")
    assert [call.result for call in vendor.prompts[-1].calls] == [note_on(1), note_on(2)]


@pytest.mark.soak_except("Gemini")
async def test_the_calls_of_completed_turns_stay_around_a_stopped_one(vendor, store):
    has_begun = asyncio.Event()

    @tool
    async def wait(order: int) -> str:
        """Wait until an order has arrived."""
        has_begun.set()
        await asyncio.Event().wait()

    app, chat = desk_at(vendor, store, tools=[track, wait])
    async with app:
        await chat.ask("track(1)")
        handle = await chat.submit("wait(2)").stored()
        await has_begun.wait()
        handle.cancel()
        assert await chat.ask("track(3)") == await chat.ask("Thanks.") == "Done."
    parts = last_prompt(vendor)
    assert [call for call in calls_in(parts) if call.name == "track"] == [tracked(1), tracked(3)]
    assert parts[3].startswith("wait(2)")


@pytest.mark.soak_except("Anthropic", "OpenAIResponses")
def test_an_edit_removes_the_calls_of_its_turn_and_keeps_the_earlier_ones(vendor, store):
    app = App(store)
    desk = app.add("desk", "llm", model=vendor.settings(), tools=[track], hidden=["customer"])
    second = question("track(2)")
    edited = question("track(3)") | {"id": second["id"]}
    with serving(SimpleNamespace(app=app, agent=desk)) as mount:
        page = mount(rewind=True, may_approve=[])
        for message in (question("track(1)"), second, edited, question("Thanks.")):
            assemble(events_in(page.post(message)))
    assert last_prompt(vendor)[-1].startswith("Thanks.")
    assert calls_in(last_prompt(vendor)) == [tracked(1), tracked(3)]
    assert not any("card-2" in json.dumps(prompt.body) for prompt in vendor.prompts[4:])


@pytest.mark.soak_except("Gemini")
async def test_a_specialist_keeps_its_calls_and_gets_no_result_of_a_tool_that_it_lacks(vendor, store):
    app = App(store)
    billing = app.add("billing", "llm", model=vendor.settings(), tools=[track])
    desk = app.add("desk", "llm", model=vendor.settings(), tools=[read_note], handoffs=[billing])
    chat = desk.options(session="one", user="ann")
    async with app:
        for text in ("read_note(1)", "transfer_to_billing()", "track(2)", "Thanks."):
            assert await chat.ask(text) == "Done."
    parts = last_prompt(vendor)
    assert "read_note(1)" in parts[0]
    assert calls_in(parts) == [tracked(2)]
    assert "fragile" not in json.dumps(vendor.prompts[-1].body)


@pytest.mark.soak_except("OpenAIChat-one", "Gemini-the last")
@pytest.mark.parametrize(("tools", "calls"), [([track], [tracked(1)]), ([], [])], ids=["one", "the last"])
async def test_the_result_of_a_removed_tool_is_no_longer_sent(vendor, store, tools, calls):
    await deploy(vendor, store, "track(1) read_note(2)", "read_note(3)")
    await deploy(vendor, store, "Thanks.", tools=tools)
    assert last_prompt(vendor) == ["track(1) read_note(2)", *calls, "Done.", "read_note(3)", "Done.", "Thanks."]


class Kimi(OpenAIChat):
    """Counts the calls of each reply from 0, in ids that several other vendors reject."""

    def new_call_id(self, position):
        return f"functions.track:{position}"


@pytest.mark.soak_cases("Anthropic-Mistral")
@pytest.mark.parametrize(("before", "after"), [*pairwise([*VENDORS, VENDORS[0]]), (Anthropic, Mistral)])
async def test_a_deploy_changes_the_vendor_between_two_turns(store, before, after):
    with before(obey) as old, after(obey) as new:
        await deploy(old, store, "track(1) track(2)")
        await deploy(new, store, "track(3)")
    assert old.refusals == new.refusals == []
    assert calls_in(last_prompt(new)) == [tracked(1), tracked(2), tracked(3)]


@pytest.mark.soak_except("Gemini")
async def test_ids_that_a_server_uses_again_in_each_turn_become_unique(vendor, store):
    with Kimi(obey) as old:
        await deploy(old, store, "track(1)", "track(2)")
    await deploy(vendor, store, "track(3)")
    assert old.refusals == []
    assert calls_in(last_prompt(vendor)) == [tracked(1), tracked(2), tracked(3)]
