"""What the commands show of a long task of a model."""

import asyncio
import json
import re

import pytest

from converge.coordination.approvals import Approvals
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView
from tests.dashboard.browser import wait_until
from tests.dashboard.coder import PAUSE, READ, REPEAT, REQUEST, Coder, count_page_reads, edits


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")
    with SQLiteStore(tmp_path / "run.db") as store:
        yield store


def single_spaced(text):
    return re.sub(" +", " ", text)


async def test_a_running_task_shows_its_round_cost_summaries_and_latest_steps(converge, store, monkeypatch):
    coder = Coder(store, [*edits(30), *REPEAT, READ, PAUSE])
    async with coder.paused() as handle:
        reads = count_page_reads(SQLiteStore, monkeypatch)
        shown = single_spaced(converge("task", handle.id).out)
        assert len(reads) == len({*reads}) > 35
        described = json.loads(converge("task", handle.id, "--json").out)
        brief = converge("task", handle.id, "--limit", "1").out
        coder.go_on()
        await handle

    summaries = described["rounds"]["summaries"]["items"]
    calls = 35 + len(summaries)
    assert [summary["text"] for summary in summaries] == coder.summaries[: len(summaries)]
    assert f"\nround: 35\ncost so far: {calls}.0000 for {calls} model calls, {calls},000 tokens in, 0 out\n" in shown
    assert REQUEST in shown
    assert f"\n1 to {summaries[0]['before'] - 1} Summary 1. Moved." in shown
    assert f"\nsummary of rounds 1 to {summaries[-1]['before'] - 1}:\n Summary {len(summaries)}.\n Moved." in shown
    assert "Moved. <b>Next</b>\\x1b\n" in shown
    assert f"… and {len(summaries) - 1} more; add --limit {len(summaries)} to see them" in brief

    failed = re.search(r"\n31 (\d+) run_tests failed RuntimeError: 2 tests failed\n", shown)
    assert re.search(rf'\n33 \d+ run_tests done \(repeats step {failed[1]}\) "passed"\n', shown)
    assert re.search(r'\n34 \d+ model done → read_result\(result_id="r1.0"\)\n34 \d+ read_result ', shown)
    assert re.search(r"\n35 \d+ pause running\n", shown)
    assert f"… and {calls + 15} earlier steps; add --limit {calls + 35} to see them" in shown
    assert '"9 of 9 tests"' in shown
    assert "tool_call" not in shown

    steps = described["steps"]
    assert steps["counts"] == {"done": calls + 34, "running": 1}
    assert steps["outcomes"] == {"done": calls + 33, "failed": 1, "running": 1}
    whole = json.loads(converge("task", handle.id, "--json", "--limit", "200").out)
    rounds = [step["round"] for step in whole["steps"]["items"] if step["name"] == "model"]
    assert [*filter(None, rounds)] == [*range(1, 37)]
    assert [item["text"] for item in whole["conversation"]["items"] if item["role"] == "summary"] == coder.summaries
    assert "\nrounds: 36\ncost: " in converge("task", handle.id).out


async def test_old_denials_do_not_hide_the_latest_rounds(converge, store):
    denied = [("publish", {"version": version}) for version in range(2)]
    coder = Coder(store, [*denied, *edits(20)], context_tokens=100_000)
    view = StoreView(store)
    async with coder.app.workers():
        handle = await coder.agent.submit(REQUEST).stored()
        for _ in denied:
            await asyncio.to_thread(wait_until, view.approvals)
            Approvals(store).deny(view.approvals()[0].id, by="ann")
        await handle
    steps = json.loads(converge("task", handle.id, "--json", "--limit", "4").out)["steps"]["items"]
    assert [step["round"] for step in steps] == [1, 2, 22, 23]


async def test_a_short_task_marks_a_failed_call_and_its_repeat_and_has_no_rounds(converge, store):
    coder = Coder(store, REPEAT)
    async with coder.app.workers():
        await (handle := coder.agent.submit(REQUEST))
    shown = single_spaced(converge("task", handle.id).out)
    assert "\nsteps: 6 done, 1 failed\nnumber kind name state detail\n" in shown
    assert "\n2 step run_tests failed " in shown
    assert "\n6 step run_tests done (repeats step 2) " in shown
    assert "rounds" not in json.loads(converge("task", handle.id, "--json").out)
