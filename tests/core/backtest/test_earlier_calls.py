"""A backtest sends a turn of a chat the calls of earlier turns that it was sent."""

import asyncio
import json

import pytest

from tests.core.backtest.generated_recording import Deployment
from tests.llm.agent.obeying import Obeying

PROGRAM = """
import os

from converge.app import App
from converge.extensions.llm import LLMAgent, OpenAIProvider
from tests.llm.agent.obeying import read_log, track

app = App(globals().get("store"))
model = OpenAIProvider("key", "gpt-5.4-mini", base_url=os.environ["VENDOR_URL"])
memory = {"bytes": 6_000, "tool_calls": False if "WITHOUT_CALLS" in os.environ else None}
desk = app.add("desk", LLMAgent, model, os.environ["PROMPT"], tools=[track, read_log], memory=memory)
"""
# The logs outgrow the history, and the vendor rejects the order 13. So a backtest has to rebuild some histories.
QUESTIONS = ["track(1)", "read_log(2000)", "read_log(2001)", "read_log(2002)", "track(13)", "track(2)", "Thanks."]


def complain_of_order_13(body):
    is_earlier = '"track(13)"' not in json.dumps([m for m in body["messages"] if m["role"] == "user"][-1])
    return "Invalid content" if is_earlier and "card-13" in json.dumps(body) else None


def conversations(vendor):
    """Return the messages of each request since the last call, without the instructions and the ids of calls."""
    parts = [repr(prompt.parts) for prompt in vendor.prompts]
    vendor.prompts.clear()
    return parts


@pytest.fixture
def vendor(monkeypatch):
    with Obeying() as vendor:
        vendor.complaint = complain_of_order_13
        monkeypatch.setenv("VENDOR_URL", vendor.root + vendor.path)
        yield vendor


@pytest.fixture
def shop(vendor, tmp_path, monkeypatch):
    monkeypatch.setenv("PROMPT", "The old prompt.")
    file = tmp_path / "backtested_desk.py"
    file.write_text(PROGRAM)
    shop = Deployment(file, tmp_path, monkeypatch)
    shop.start()

    async def converse():
        async with shop.program.app.workers():
            for question in QUESTIONS:
                await shop.program.desk.options(session="one", user="ann").ask(question)

    asyncio.run(converse())
    shop.save()
    return shop


def test_unchanged_turns_cost_no_request_and_a_new_prompt_comes_with_the_same_calls(shop, vendor, monkeypatch):
    sent = conversations(vendor)
    assert len(vendor.refusals) == 1
    assert [verdict["verdict"] for verdict in shop.backtest().values()] == ["same"] * len(QUESTIONS)
    assert conversations(vendor) == []

    monkeypatch.setenv("PROMPT", "The new prompt.")
    shop.backtest()
    assert sorted(conversations(vendor)) == sorted(sent)


def test_a_program_that_turns_the_calls_off_has_other_requests(shop, vendor, monkeypatch):
    conversations(vendor)
    monkeypatch.setenv("WITHOUT_CALLS", "1")
    shop.backtest()
    assert any(prompt.parts[-1].text == "Thanks." and not prompt.calls for prompt in vendor.prompts if not prompt.calls)
