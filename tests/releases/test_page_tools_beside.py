"""The previous release goes on with a call that waits for a page, and 0.6 leaves it alone. Both erase its thread."""

import json
import time

import pytest

from tests.releases.deployment import PATIENCE_SEC
from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_0_6,
    beside_0_7,
    beside_the_previous_release,
    output_of,
    stored,
)

pytestmark = SIDE_BY_SIDE

DESK = """
def pick_size() -> str:
    "Let the customer choose."

def desk_model(messages):
    if messages[-1].role == "tool":
        return f"{SIDE} got {messages[-1].content}"
    return Reply("", (ToolCall("1", "pick_size", {}),))

page_tools = []
if IS_SINCE_0_7:
    from converge.extensions.llm import page_tool
    page_tools = [page_tool(pick_size)]
desk = app.add("desk", LLMAgent, ScriptedProvider(desk_model), tools=page_tools)
"""
REQUEST = """
from jobs import *
from converge.chat import chat_api
import httpx, json

async def request(message, earlier):
    options = {"page_tools": ["pick_size"]} if page_tools else {}
    api = chat_api(app, desk, user=lambda request: "ann", **options)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://localhost") as client:
        if message is None:
            return await client.get("/chat/t1")
        body = {"id": "t1", "message": message, "messages": earlier, "tools": ["pick_size"]}
        sending = asyncio.create_task(client.post("/chat", json=body))
        await asyncio.wait([sending], timeout=None if message["role"] == "user" else 5)  # no worker may go on
        return sending.result() if sending.done() else httpx.Response(202)

response = asyncio.run(request(*json.loads(sys.argv[1])))
print(json.dumps([response.status_code, response.text]))
"""


def request(side, message=None, earlier=()):
    return json.loads(output_of(side.run("-c", REQUEST, json.dumps([message, earlier]))).splitlines()[-1])


def wait_for(condition):
    deadline = time.monotonic() + PATIENCE_SEC
    while not condition():
        assert time.monotonic() < deadline


def leave_a_call_waiting(side):
    """Return the id of the task, and the message with which a page answers its call."""
    side.start_worker()
    _, stream = request(side, {"id": "m1", "role": "user", "parts": [{"type": "text", "text": "A shirt."}]})
    chunks = [json.loads(line[6:]) for line in stream.splitlines() if line.startswith("data: {")]
    task_id = chunks[0]["messageId"]
    [call_id] = [chunk["toolCallId"] for chunk in chunks if chunk.get("providerExecuted") is False]
    side.end_worker()
    answer = {"role": "assistant", "parts": [{"toolCallId": call_id, "state": "output-available", "output": "XXL"}]}
    return task_id, answer


def check_and_erase(old, address):
    output_of(old.converge("store", "check"))
    assert "XXL" in repr(stored(address, "event:"))
    output_of(old.converge("forget", "--user", "ann", "--yes"))
    assert "XXL" not in repr(stored(address, ""))


@beside_0_6
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
def test_0_6_leaves_a_call_of_a_page_alone(old, new, address):
    for side in (old, new):
        side.add_to_program(DESK)
    task_id, answer = leave_a_call_waiting(new)

    old.start_worker()
    assert request(old, answer)[0] == 400
    assert request(new, answer)[0] == 202
    wait_for(lambda: "Only an agent of the kind" in old.converge("why", task_id).stdout)
    old.end_worker()

    new.start_worker()
    wait_for(lambda: "new got" in request(new)[1])
    assert 'new got \\"XXL\\"' in request(old)[1]
    new.end_worker()
    check_and_erase(old, address)


@beside_the_previous_release
@pytest.mark.parametrize(("first", "kind"), [("old", "sqlite"), ("new", "postgres")])
def test_each_release_takes_the_answer_to_a_call_of_the_other(old, new, address, first):
    for side in (old, new):
        side.add_to_program(DESK)
    first, second = (old, new) if first == "old" else (new, old)
    _, answer = leave_a_call_waiting(first)

    assert request(second, answer)[0] == 202
    second.start_worker()
    wait_for(lambda: f"{second.name} got" in request(second)[1])
    assert f'{second.name} got \\"XXL\\"' in request(first)[1]
    second.end_worker()
    check_and_erase(old, address)


@beside_0_7
@pytest.mark.parametrize("kind", ["sqlite"])
def test_a_worker_of_0_7_records_an_answer_beside_a_new_message(old, new):
    for side in (old, new):
        side.add_to_program(DESK)
    _, answer = leave_a_call_waiting(new)

    old.start_worker()
    message = {"id": "m2", "role": "user", "parts": [{"type": "text", "text": "In blue."}]}
    assert request(new, message, earlier=[answer])[0] == 200
    assert '"output":"XXL"' in request(old)[1]
    old.end_worker()
    output_of(old.converge("store", "check"))


@beside_the_previous_release
@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize("first", ["old", "new"])
def test_each_release_records_an_answer_beside_a_new_message_and_does_not_go_on_with_it(old, new, first):
    for side in (old, new):
        side.add_to_program(DESK)
    first, second = (old, new) if first == "old" else (new, old)
    _, answer = leave_a_call_waiting(first)

    second.start_worker()
    message = {"id": "m2", "role": "user", "parts": [{"type": "text", "text": "In blue."}]}
    assert request(first, message, earlier=[answer])[0] == 200
    _, thread = request(second)
    assert '"output":"XXL"' in thread
    assert f"{second.name} got" not in thread
    second.end_worker()
    output_of(old.converge("store", "check"))
