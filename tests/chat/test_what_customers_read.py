"""The outcomes and errors that the protocols give a page to show."""

import asyncio
import re

import pytest

from converge.app import tool
from tests.chat import ag_ui_runs as ag_ui
from tests.chat.pages import decided, events_in, file_part, question
from tests.chat.shop import Shop
from tests.dashboard.browser import wait_until

MAY_BE_DONE = ("May have been done: the call had begun, but has no result.", "May have been done")
NEVER_RAN = ("The answer ended before this call had a result.", "unfinished")


class SlowShop(Shop):
    def _tools(self):
        @tool
        async def pay(order: str) -> str:
            """Pay, and wait for the bank."""
            self.record("pay")
            await asyncio.Event().wait()

        @tool(timeout_sec=0.1)
        async def wire(order: str) -> str:
            """Pay, and give the bank little time."""
            return await pay(order)

        return [*super()._tools(), pay, wire]


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    return SlowShop(tmp_path_factory.mktemp("shop"))


@pytest.fixture
def page(mount):
    return mount(if_busy="stop", rewind=True, max_file_bytes=100)


def outcome_in_both_protocols(page):
    [error] = [part["errorText"] for message in page.history() for part in message["parts"] if "errorText" in part]
    [content] = [message.content for message in ag_ui.run(page)[1].messages if message.role == "tool"]
    return error, content


@pytest.mark.parametrize("text", ["CALL pay:A", "BILLING CALL pay:A"])
def test_a_call_that_had_begun_at_a_stop_may_have_been_done_also_after_an_edit(page, shop, text):
    with page.posting(asked := question(text)) as response:
        chunks = events_in(response)
        if "BILLING" in text:
            # A stop may overtake the end of the transfer, which would then be shown as unfinished too.
            next(chunk for chunk in chunks if chunk["type"] == "tool-output-available")
        wait_until(shop.effects)
        page.stop()
        assert [chunk["errorText"] for chunk in chunks if "errorText" in chunk] == [MAY_BE_DONE[0]]
    page.post(question("Hello"), replaces=asked["id"])
    assert outcome_in_both_protocols(page) == MAY_BE_DONE


@pytest.mark.parametrize(("name", "outcome"), [("wire", MAY_BE_DONE), ("crash", ("The tool failed.", "failed"))])
def test_a_call_that_has_timed_out_may_have_been_done_unlike_one_that_has_raised(page, name, outcome):
    page.say(f"CALL {name}:A")
    assert outcome_in_both_protocols(page) == outcome


def test_a_call_that_was_never_approved_is_known_not_to_have_run(page):
    page.say("CALL cancel:A")
    page.stop()
    assert outcome_in_both_protocols(page) == NEVER_RAN


def test_a_snapshot_of_ag_ui_tells_which_answer_has_failed(page):
    page.say("GIVE UP")
    page.say("Hello")
    questions = [message for message in ag_ui.run(page)[1].messages if message.role == "user"]
    assert [message.metadata for message in questions] == [{"status": "failed"}, None]


def test_an_error_that_a_customer_can_cause_has_no_path_id_or_field(page):
    asking = page.say("CALL cancel:A")
    page.decide(asking)
    page.post(first := question("First"))
    page.post(question("Second"), replaces=first["id"])
    responses = [
        page.post(decided(asking, approved=False)),
        page.post(first),
        page.post(question("Third"), replaces=first["id"]),
        page.post(question("Third"), after=first["id"]),
        page.post(question("A large ZIP", file_part(b"PK\x03\x04\x00" * 30))),
        page.post(question("A long name", file_part(b"text", "n" * 300))),
        page.post(question("A large file", file_part(b"%PDF-" * 30))),
    ]
    assert [response.status_code for response in responses] == [409, 409, 409, 409, 413, 400, 413]
    assert [response.text for response in responses if re.search(r"[$`]|[0-9a-f]{8}", response.text)] == []
