"""Web processes of both releases serve one thread, before and after an edit."""

import json

import pytest

from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_0_5,
    beside_0_6,
    beside_the_previous_release,
    output_of,
    stored,
)

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize("kind", ["sqlite", "postgres"])]

DESK = """
@tool
async def pay_back() -> str:
    return "paid"

def desk_model(messages):
    if messages[-1].content == "Pay.":
        return Reply("", (ToolCall("1", "pay_back", {}),), finish="tool_calls")
    return "Done."

desk = app.add("desk", LLMAgent, ScriptedProvider(desk_model), tools=[pay_back])
"""
REQUEST = """
from jobs import *
from converge.chat import chat_api
import httpx, inspect, json

async def request(path, message_id=None, text=None):
    options = {"rewind": True} if "rewind" in inspect.signature(chat_api).parameters else {}
    api = chat_api(app, desk, user=lambda request: "ann", **options)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://localhost") as client:
        if message_id is None:
            return await client.get(path)
        message = {"id": message_id, "role": "user", "parts": [{"type": "text", "text": text}]}
        return await client.post(path, json={"id": "t1", "message": message})

response = asyncio.run(request(*sys.argv[1:]))
print(json.dumps([response.status_code, response.text]))
"""
DESK_WITH_FILES = """
def count_files(messages):
    return f"Files: {sum(len(message.attachments) for message in messages)}."

desk = app.add("desk", LLMAgent, ScriptedProvider(count_files), memory={"files": 10_000})
"""
SEND = """
from jobs import *
from converge.chat import chat_api
import httpx

async def send(message_id, text, waits):
    parts = [{"type": "text", "text": text}]
    if text == "Invoice.":  # with a text that is too long for the task of an edit
        parts += [{"type": "text", "text": "Item. " * 2_000}, {"type": "file", "url": "data:;base64,JVBERi0x"}]
    api = chat_api(app, desk, user=lambda request: "ann", rewind=True)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://localhost") as client:
        body = {"id": "t1", "message": {"id": message_id, "role": "user", "parts": parts}}
        posting = asyncio.create_task(client.post("/chat", json=body))
        while not waits and not (pending := app.tasks.list_tasks(TaskState.PENDING)):
            await asyncio.sleep(0.05)
        return (await posting).text if waits else pending[0].id

print(json.dumps(asyncio.run(send(*json.loads(sys.argv[1])))))
"""
DELETE_ANOTHER = """
from jobs import *
from converge.chat import chat_api
import httpx

async def delete():
    api = chat_api(app, desk, user=lambda request: "ann", may_delete=True)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://localhost") as client:
        message = {"id": "m1", "role": "user", "parts": [{"type": "text", "text": "Oops."}]}
        await client.post("/chat", json={"id": "t2", "message": message})
        (await client.delete("/chat/t2")).raise_for_status()

app.run(delete())
"""


def send(side, message_id, text, *, waits=True):
    """Return the response, or without `waits` the id of the task."""
    return json.loads(output_of(side.run("-c", SEND, json.dumps([message_id, text, waits]))).splitlines()[-1])


def answer_in(response):
    events = [json.loads(line.removeprefix("data: ")) for line in response.splitlines() if line.startswith("data: {")]
    return "".join(event["delta"] for event in events if event["type"] == "text-delta")


def request(side, *words):
    return json.loads(output_of(side.run("-c", REQUEST, *words)).splitlines()[-1])


@beside_the_previous_release
def test_each_release_edits_lists_and_shows_a_thread_of_the_other(old, new, address):
    for side in (old, new):
        side.add_to_program(DESK)
    old.start_worker()
    assert request(old, "/chat", "m1", "Hello.")[0] == request(old, "/chat", "m2", "Pay.")[0] == 200
    assert request(new, "/chat", "m2", "Wait.")[0] == 200
    old.end_worker()

    new.start_worker()
    assert request(new, "/chat", "m3", "Stay.")[0] == request(old, "/chat", "m3", "Bye.")[0] == 200
    _, thread = request(old, "/chat/t1")
    assert thread.count("tool-pay_back") == 1
    assert [text for text in ("Hello.", "Pay.", "Wait.", "Stay.", "Bye.") if text in thread] == [
        "Hello.",
        "Wait.",
        "Bye.",
    ]
    assert request(new, "/chat/t1") == [200, thread]
    for side in (old, new):
        assert json.loads(request(side, "/chat")[1]) == [{"id": "t1", "title": "Hello."}]
    assert request(old, "/chat", "m2", "Pay.")[0] == request(new, "/chat", "m3", "Stay.")[0] == 409  # late copies
    new.end_worker()

    output_of(old.converge("store", "check"))
    output_of(old.converge("forget", "--user", "ann", "--yes"))
    assert stored(address, "agent-session:") == stored(address, "grant-session:") == {}


@beside_the_previous_release
def test_each_release_answers_an_edit_of_the_other_that_names_its_files(old, new, address):
    def count_closed_tasks():
        return sum("closed_to_older_release" in repr(task) for task in stored(address, "task:").values())

    for side in (old, new):
        side.add_to_program(DESK_WITH_FILES)
    old.start_worker()
    assert "Files: 1." in answer_in(send(new, "m1", "Invoice."))
    assert "Files: 1." in answer_in(send(new, "m2", "Paid?"))
    assert "Files: 1." in answer_in(send(new, "m2", "Due?"))
    assert count_closed_tasks() == 1  # so the live worker was not taken for one of 0.6
    old.end_worker()

    new.start_worker()
    assert "Files: 1." in answer_in(send(old, "m2", "Late?"))
    assert count_closed_tasks() == 2
    new.end_worker()

    output_of(new.run("-c", DELETE_ANOTHER))
    output_of(old.converge("store", "check"))
    output_of(old.converge("forget", "--user", "ann", "--yes"))
    assert stored(address, "agent-session:") == stored(address, "grant-session:") == {}
    assert "Invoice" not in str(stored(address, ""))


@beside_0_6
def test_0_6_leaves_an_edit_that_names_its_files_and_erases_it(old, new, address):
    for side in (old, new):
        side.add_to_program(DESK_WITH_FILES)
    old.start_worker()
    assert "Files: 1." in answer_in(send(new, "m1", "Invoice."))
    assert "Files: 1." in answer_in(send(new, "m2", "Paid?"))
    assert "Files: 1." in answer_in(send(new, "m2", "Due?"))  # beside a live worker of 0.6, the task has the file
    old.end_worker()

    edit = send(new, "m2", "Late?", waits=False)
    old.start_worker()
    assert "release 0.7 or later" in output_of(new.converge("why", edit))
    output_of(old.run("-c", 'from jobs import *; desk.submit("Other work.").result(60)'))
    assert stored(address, f"task:{edit}")[f"task:{edit}"].get("attempt", 0) == 0
    output_of(new.converge("cancel", edit))
    following = send(new, "m3", "Well?", waits=False)  # it starts from the stopped edit
    output_of(old.run("-c", 'from jobs import *; desk.submit("More work.").result(60)'))
    assert stored(address, f"task:{following}")[f"task:{following}"].get("attempt", 0) == 0
    new.start_worker()
    assert "Files: 1." in answer_in(send(old, "m3", "Well?"))
    new.end_worker()
    assert "Files: 1." in answer_in(send(new, "m4", "Thanks."))  # by the worker of 0.6
    old.end_worker()

    output_of(new.run("-c", DELETE_ANOTHER))
    output_of(old.converge("store", "check"))
    output_of(old.converge("forget", "--user", "ann", "--yes"))
    assert stored(address, "agent-session:") == stored(address, "grant-session:") == {}
    assert "Invoice" not in str(stored(address, ""))


@beside_0_5
def test_an_edit_waits_for_0_5_which_then_shows_and_erases_the_thread(old, new, address):
    for side in (old, new):
        side.add_to_program(DESK)
    old.start_worker()
    assert request(old, "/chat", "m1", "Hello.")[0] == request(new, "/chat", "m2", "Pay.")[0] == 200
    assert json.loads(request(new, "/chat")[1]) == [{"id": "t1", "title": "Hello."}]
    assert request(new, "/chat", "m2", "Wait.")[0] == 409
    old.end_worker()

    new.start_worker()
    assert request(new, "/chat", "m2", "Wait.")[0] == 200
    assert request(old, "/chat", "m3", "Bye.")[0] == 200  # which writes the transcript without unknown fields
    _, thread = request(old, "/chat/t1")
    assert (thread.count("tool-pay_back"), "Pay." in thread) == (1, False)
    assert request(new, "/chat/t1") == [200, thread]
    assert request(new, "/chat", "m2", "Pay.")[0] == 409
    new.end_worker()

    output_of(old.converge("store", "check"))
    output_of(old.converge("forget", "--user", "ann", "--yes"))
    assert stored(address, "agent-session:") == stored(address, "grant-session:") == {}
