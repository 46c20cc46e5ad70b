"""Workers of two releases take turns in a chat, and take over a task after a refused or cut reply.

Both use a vendor's SDK, because only the providers of vendors get the calls of earlier turns.
"""

import json
import signal
import time

import pytest

from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw
from tests.releases.deployment import PATIENCE_SEC
from tests.releases.desk import chat_under, verdicts_by_title
from tests.releases.recorded import PREVIOUS_RELEASE, RELEASE_0_7
from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_0_7,
    beside_0_7_and_the_previous_release,
    beside_the_previous_release,
    closed_ids_by_the_doctor,
    effects_in,
    output_of,
    result_of,
    stored,
)

pytestmark = [*SIDE_BY_SIDE, pytest.mark.parametrize("kind", ["sqlite"])]

DESK = '''
from converge.extensions.llm import OpenAIProvider

os.environ["NO_PROXY"] = "127.0.0.1"


@tool
async def book(text: str) -> str:
    """Book a trip."""
    do("desk", text)
    return f"Ticket for {{text[:20]}}"


desk = app.add("desk", LLMAgent, OpenAIProvider("none", "gpt-5.4", base_url={url!r}), tools=[book])
'''
NEEDS_NEWER_WORKER = "Only an agent of the kind `llm` of release 0.8 or later can resume it"
RAISED_LIMIT = 16_384
LONG_TEXT = "by train " * 3_111  # 28 kB


class Vendor(LoopbackServer):
    """Books what the user has asked for last, and then says so. It kills `victim` when `is_time_to_kill` is true."""

    def __init__(self):
        super().__init__()
        self.requests = []
        self.refused_replies = 0  # so many replies first call a function that does not exist
        self.is_wordy = False  # then it books `LONG_TEXT`, which needs `RAISED_LIMIT`
        self.victim = None
        self.is_time_to_kill = has_booked

    def respond(self, seen):
        body = seen.body
        if self.victim is not None and self.is_time_to_kill(body):
            victim, self.victim = self.victim, None
            victim.kill()
            return None
        self.requests.append(body)
        reply = self._reply_to(body)
        if body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream")
        return Raw(json.dumps(reply.whole()).encode())

    def _reply_to(self, body):
        def reply(finish, text="", calls=()):
            return Completion(body["model"], text, calls, finish, input_tokens=100, output_tokens=20)

        call_id = f"call_{len(self.requests)}"
        question = texts_of(body, "user")[-1]
        if has_booked(body):
            return reply("stop", f"Booked {question}")
        if len(texts_of(body, "assistant")) < self.refused_replies:
            return reply("tool_calls", calls=((call_id, "reserve", {"text": call_id}),))
        if self.is_wordy and limit_of(body) < RAISED_LIMIT:
            return reply("length", "First of all,")
        return reply("tool_calls", calls=((call_id, "book", {"text": LONG_TEXT if self.is_wordy else question}),))


def texts_of(body, role):
    return [message.get("content") or "" for message in body["messages"] if message["role"] == role]


def has_booked(body):
    last = body["messages"][-1]
    return last["role"] == "tool" and "Ticket for" in last["content"]


def has_replied(body):
    return bool(texts_of(body, "assistant"))


def limit_of(body):
    return body.get("max_completion_tokens") or body["max_tokens"]


@pytest.fixture
def vendor(old, new):
    with Vendor() as vendor:
        for side in (old, new):
            side.add_to_program(DESK.format(url=f"{vendor.root}/v1"))
        yield vendor


def bookings(folder):
    return effects_in(folder / "desk.effects")


def submit_and_die(side, vendor):
    side.start_worker()
    vendor.victim = side.worker
    task_id = output_of(side.converge("submit", "desk", "--ask", "Rome")).split()[-1]  # a warning may come first
    assert side.worker.wait(PATIENCE_SEC) == -signal.SIGKILL
    return task_id


LONG_DESK = '''
from converge.extensions.llm import OpenAIProvider

os.environ["NO_PROXY"] = "127.0.0.1"


@tool
async def book(text: str) -> str:
    """Book a trip."""
    do("desk", text)
    return f"Ticket for {{text}}. " + "Terms apply. " * 1_500


model = OpenAIProvider("none", "gpt-5.4", base_url={url!r})
desk = app.add("desk", LLMAgent, model, tools=[book], long_tasks=True, max_prompt_bytes=60_000)
'''


@beside_the_previous_release
@pytest.mark.parametrize("order", [("old", "new"), ("new", "old")], ids="-".join)
def test_a_long_task_is_taken_over_after_a_turn_that_does_not_fit(old, new, tmp_path, order):
    first, second = ({"old": old, "new": new}[name] for name in order)
    with Vendor() as vendor:
        for side in (old, new):
            side.add_to_program(LONG_DESK.format(url=f"{vendor.root}/v1"))
        chat_under(first, "Oslo", "Bern")
        assert len(texts_of(vendor.requests[2], "tool")) == (1 if first is new else 0)
        assert verdicts_by_title(new) == {"Oslo": "same", "Bern": "same"}

        first.start_worker()
        vendor.victim = first.worker
        submit = "from jobs import *; print(desk.options(user='ann', session='s').submit('Rome').id)"
        task_id = output_of(first.run("-c", submit)).split()[-1]
        assert first.worker.wait(PATIENCE_SEC) == -signal.SIGKILL
        second.start_worker()
        assert result_of(second, "desk", task_id) == "Booked Rome"
    assert bookings(tmp_path) == [(city, first.name) for city in ("Oslo", "Bern", "Rome")]


@beside_0_7_and_the_previous_release
@pytest.mark.parametrize("order", [("old", "new", "old", "new"), ("new", "old", "new")], ids="-".join)
def test_a_chat_with_calls_goes_back_and_forth(release, old, new, vendor, address, tmp_path, order):
    turns = []  # each question, with the side that has answered it
    for number, name in enumerate(order):
        questions = [f"Oslo {number}", f"Rome {number}"]
        chat_under({"old": old, "new": new}[name], *questions)
        turns += [(question, name) for question in questions]
    assert bookings(tmp_path) == turns

    questions = [question for question, _ in turns]
    first_requests = [body for body in vendor.requests if not has_booked(body)]
    for number, (body, (question, name)) in enumerate(zip(first_requests, turns, strict=True)):
        earlier = questions[:number]
        assert texts_of(body, "user") == [*earlier, question]
        assert [text for text in texts_of(body, "assistant") if text] == [f"Booked {asked}" for asked in earlier]
        with_calls = earlier
        # 0.7 skips the stored calls and drops them, so only the second of two turns of the present release sees any.
        if release == RELEASE_0_7:
            with_calls = earlier[-1:] if name == "new" and question.startswith("Rome") else []
        assert texts_of(body, "tool") == [f"Ticket for {asked}" for asked in with_calls]

    vendor.requests.clear()
    assert verdicts_by_title(new) == dict.fromkeys(questions, "same")
    assert (vendor.requests, bookings(tmp_path)) == ([], turns)

    output_of(old.converge("store", "check"))
    assert "Ticket for" in str(stored(address, "agent-session:"))
    output_of(old.converge("forget", "--user", "ann", "--yes"))
    assert "Ticket for" not in str(stored(address, ""))


@beside_0_7
def test_0_7_leaves_a_task_alone_that_has_gone_on_after_two_refused_replies(old, new, vendor, tmp_path):
    def wait_until_left_alone(task_id):
        deadline = time.monotonic() + PATIENCE_SEC  # the killed worker has a lease and a heartbeat for a while
        while not new.converge("why", task_id).stdout.startswith(NEEDS_NEWER_WORKER):
            assert time.monotonic() < deadline
        advice_of_0_7 = old.converge("why", task_id).stdout
        assert "of release 0.8 or later" in advice_of_0_7
        assert "--fresh" not in advice_of_0_7
        assert closed_ids_by_the_doctor(new) == [task_id]

    vendor.refused_replies = 2
    task_id = submit_and_die(new, vendor)
    vendor.requests.clear()
    old.start_worker()
    wait_until_left_alone(task_id)
    for command in (["task", task_id], ["tasks"], ["store", "check"]):
        output_of(old.converge(*command))

    # Neither a cancel nor a retry by 0.7 opens the task to that release.
    output_of(old.converge("cancel", task_id))
    output_of(old.converge("retry", task_id))
    retry_id = f"{task_id}~2"
    wait_until_left_alone(retry_id)
    assert vendor.requests == []

    new.start_worker()
    assert result_of(old, "desk", retry_id) == "Booked Rome"
    assert (len(vendor.requests), bookings(tmp_path)) == (1, [("Rome", "new")])
    assert closed_ids_by_the_doctor(new) == []


@beside_the_previous_release
@pytest.mark.parametrize("first", ["old", "new"])
def test_a_task_is_taken_over_after_two_refused_replies(old, new, vendor, tmp_path, first):
    first, second = (old, new) if first == "old" else (new, old)
    vendor.refused_replies = 2
    task_id = submit_and_die(first, vendor)
    assert closed_ids_by_the_doctor(new) == [task_id]

    second.start_worker()
    assert result_of(second, "desk", task_id) == "Booked Rome"
    assert (len(vendor.requests), bookings(tmp_path)) == (4, [("Rome", first.name)])


@beside_0_7_and_the_previous_release
@pytest.mark.parametrize(("first", "refused_replies"), [("old", 1), ("old", 3), ("new", 1)])
def test_a_task_is_taken_over_after_one_refused_reply(old, new, vendor, tmp_path, first, refused_replies):
    first, second = (old, new) if first == "old" else (new, old)
    vendor.refused_replies = refused_replies
    vendor.is_time_to_kill = has_replied
    task_id = submit_and_die(first, vendor)
    assert closed_ids_by_the_doctor(new) == []

    second.start_worker()
    assert result_of(second, "desk", task_id) == "Booked Rome"
    assert (len(vendor.requests), bookings(tmp_path)) == (refused_replies + 2, [("Rome", second.name)])


@pytest.mark.parametrize(
    ("release", "first"), [(RELEASE_0_7, "new"), (PREVIOUS_RELEASE, "new"), (PREVIOUS_RELEASE, "old")]
)
def test_a_reply_that_was_asked_for_again_with_a_higher_limit_is_replayed(old, new, vendor, tmp_path, first):
    first, second = (old, new) if first == "old" else (new, old)
    vendor.is_wordy = True
    task_id = submit_and_die(first, vendor)
    first_limit, second_limit = map(limit_of, vendor.requests)
    assert first_limit < second_limit == RAISED_LIMIT
    assert closed_ids_by_the_doctor(new) == []

    second.start_worker()
    assert result_of(second, "desk", task_id).startswith("Booked")
    assert (len(vendor.requests), bookings(tmp_path)) == (3, [(LONG_TEXT, first.name)])


@beside_0_7
def test_the_present_release_raises_the_limit_of_a_task_that_0_7_has_seen_cut_off(old, new, vendor, tmp_path):
    vendor.is_wordy = True
    vendor.is_time_to_kill = has_replied
    task_id = submit_and_die(old, vendor)

    new.start_worker()
    assert result_of(new, "desk", task_id).startswith("Booked")
    assert bookings(tmp_path) == [(LONG_TEXT, "new")]


@beside_the_previous_release
@pytest.mark.parametrize("first", ["old", "new"])
def test_each_release_raises_the_limit_of_a_task_that_the_other_has_seen_cut_off(old, new, vendor, tmp_path, first):
    first, second = (old, new) if first == "old" else (new, old)
    vendor.is_wordy = True
    vendor.is_time_to_kill = lambda body: limit_of(body) == RAISED_LIMIT
    task_id = submit_and_die(first, vendor)

    second.start_worker()
    assert result_of(second, "desk", task_id).startswith("Booked")
    assert bookings(tmp_path) == [(LONG_TEXT, second.name)]
