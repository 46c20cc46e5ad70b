"""Following a long task of a model on the dashboard."""

import json
from urllib.parse import urlsplit

import pytest

from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.dashboard import _pages
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import StoreView
from tests.dashboard.coder import PAUSE, READ, REPEAT, REQUEST, Coder, count_page_reads, edits
from tests.dashboard.reading import ask, text_of
from tests.dashboard.scene import serving


def page(address, path):
    status, event = ask(urlsplit(address).netloc, f"/events/{path}")
    assert status == 200
    return json.loads(event.removeprefix("data: "))["html"]


async def test_the_pages_follow_a_running_task_and_read_each_page_of_its_journal_once(monkeypatch):
    monkeypatch.setattr(_pages, "_MIN_AGE_SEC", 0)
    store = MemoryStore()
    coder = Coder(store, [*edits(55), *REPEAT, READ, PAUSE, *edits(1), PAUSE])
    with serving(store) as address:
        async with coder.paused() as handle:
            coder.app.usage()  # stores the last charges, which take up to a second in a store without commits
            reads = count_page_reads(MemoryStore, monkeypatch)
            html = page(address, f"task?id={handle.id}")
            chat = text_of(page(address, "session?name=ann"))
            summaries = [*coder.summaries]
            coder.go_on()
            await coder.wait_for_pause()
            later = text_of(page(address, f"task?id={handle.id}"))
            tools = text_of(page(address, "agent?name=coder"))
            assert len(reads) == len({*reads}) > 60

    shown = text_of(html)
    calls = 60 + len(summaries)
    assert f"Round60 Spent so far{calls} model calls · {calls},000 tokens in · 0 out · cost {calls}.0000" in shown
    assert f"Request{REQUEST} Summary of rounds 1 to " in shown
    assert all(f"Summary {number + 1}." in shown for number in range(len(summaries)))
    assert "&lt;b&gt;Next&lt;/b&gt;\\x1b" in html
    assert f"latest round first · 100 of {calls + 60} steps" in shown
    rows = ["model round 60", "step pause running", "step read_result", "step run_tests repeat", "run_tests failed"]
    assert sorted(rows, key=shown.index) == rows
    assert "model summary of rounds 1 to " in shown
    assert f"Not shown: {calls - 40} more steps and subtasks. converge task ID --limit {calls + 60} lists" in shown
    assert "Round62 " in later

    assert "In round 60. Only the latest calls are shown" in chat
    assert f"Summary {len(summaries)}." in chat
    assert "Round 56: Asked for run_tests {}RuntimeError: 2 tests failed" in chat
    assert "Round 58: Called run_tests again" in chat
    assert "Round 60: Calling pause" in chat
    assert "Round 50:" not in chat
    assert " read_result 1 " in tools
    assert "converge:read_result" not in shown + chat + tools


@pytest.mark.parametrize("loss", ["forget", "failover"])
async def test_a_view_does_not_show_steps_that_the_store_has_lost(loss):
    store = MemoryStore()
    coder = Coder(store, edits(30), context_tokens=100_000)
    async with coder.app.workers():
        await (handle := coder.agent.submit(REQUEST))
    view = StoreView(store)
    assert view.describe_work(view.task(handle.id))["rounds"]["count"] == 31

    if loss == "forget":
        TaskManager(store).forget_work([handle.id])
        TaskManager(store).submit(Task(handle.id))
    else:
        store.delete_many([key for key in store.list("journal:") if int(key.rpartition(":")[2]) >= 10])
    view.refresh()
    assert "rounds" not in view.describe_work(view.task(handle.id))
