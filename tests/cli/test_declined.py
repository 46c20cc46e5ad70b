"""A task that a check has blocked is counted as declined, and nowhere as a failure."""

import json
import logging
import time
from types import SimpleNamespace

import pytest

from converge.app import App, TaskFailed
from converge.coordination._tasks.counts.function_stats import Figures
from converge.dashboard._pages import Pages
from converge.extensions.llm import Blocked, LLMAgent, ScriptedProvider
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import Selector, StoreView
from converge.observability.tracing import register_span_exporter, unregister_span_exporter

pytestmark = pytest.mark.slow


async def screen(question):
    if "password" in question:
        raise Blocked("No secrets, please.")
    raise ValueError("the check is broken")


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", f"sqlite:{tmp_path / 'run.db'}")
    with SQLiteStore(tmp_path / "run.db") as store:
        yield store


def ask(store, *questions):
    app = App(store)
    desk = app.add("desk", LLMAgent, ScriptedProvider([]), check_question=screen)

    async def main():
        for question in questions:
            with pytest.raises(TaskFailed):
                await desk.ask(question)

    app.run(main())
    return app


def ended(store):
    samples = [sample for sample in StoreView(store).samples() if sample.name == "converge_function_ended_total"]
    return {dict(sample.labels)["state"]: sample.value for sample in samples if sample.value}


def test_a_block_leaves_no_error_in_the_log_or_in_a_trace(store, caplog):
    caplog.set_level(logging.INFO, "converge.runtime")
    spans = []
    exporter = SimpleNamespace(export=lambda span, *_: spans.append(span))
    register_span_exporter(exporter)
    try:
        app = ask(store, "My password is tulip.")
    finally:
        unregister_span_exporter(exporter)
    assert "was blocked by a check: No secrets, please." in caplog.text
    assert "tulip" not in caplog.text
    assert [record for record in caplog.records if record.levelno > logging.INFO] == []
    assert {span.error for span in spans} == {None}
    assert (app.tasks.progress().done, app.tasks.progress().failed) == (1, 0)


def test_the_commands_show_a_block_and_no_failure(store, converge):
    ask(store, "password")
    assert "0 failed, 1 declined" in converge("top").out
    assert "failed" not in converge("doctor").out
    assert "password" not in converge("tasks", "--failed").out
    (task,) = json.loads(converge("tasks", "--declined", "--json").out)
    assert (task["state"], task["why_code"]) == ("failed", "declined")
    assert "Blocked by a check: No secrets, please." in converge("why", task["id"]).out
    shown = converge("task", task["id"]).out
    assert "check_question" in shown
    assert "Traceback" not in shown
    assert "--fresh" in converge("retry", task["id"]).err


def test_a_selector_retries_only_failures_and_forgets_blocks_too(store, converge):
    ask(store, "password", "password", "tea")
    assert [cause["count"] for cause in StoreView(store).causes()] == [1]
    converge("retry", "--failed", "--name", "desk", "--yes")
    assert StoreView(store).count(Selector()) == {"declined": 2, "retried": 1, "waiting": 1}
    converge("forget", "--name", "desk", "--yes")
    assert "declined" not in StoreView(store).count(Selector())
    assert ended(store) == {"failed": 1, "declined": 2}  # or the alert on failures would fire at a deletion


@pytest.mark.soak_except("1-options0", "-1-options1")
@pytest.mark.parametrize("options", [{}, {"open_limit": 100}])
@pytest.mark.parametrize("order", [1, -1])
def test_blocks_and_failures_do_not_crowd_each_other_out(store, order, options):
    ask(store, *(["tea"] * 3 + ["password"] * 4)[::order])
    view = StoreView(store, history=2, **options)
    assert +view.counts() == {"failed": 3, "declined": 4}
    assert len(view.tasks("failed")) == len(view.tasks("declined")) == 2


def test_blocks_raise_no_rate_of_failures(store):
    ask(store, "password")
    Figures(store, SimpleNamespace(time=lambda: time.time() - 60, monotonic=time.monotonic)).keep()
    ask(store, "password")
    (row,) = StoreView(store).functions()
    assert (row["declined"], row["failed"], row["failed_per_sec"]) == (2, 0, 0)
    assert row["out_per_sec"] > 0


def test_a_task_that_does_not_catch_a_block_has_failed(store):
    app = App(store)
    desk = app.add("desk", LLMAgent, ScriptedProvider([]), check_question=screen)

    @app.workflow
    async def relay() -> str:
        return await desk.ask("password")

    with pytest.raises(TaskFailed):
        app.run(relay.submit())
    assert ended(store) == {"failed": 1, "declined": 1}


def test_the_dashboard_asks_nobody_to_act(store):
    ask(store, "password")
    pages = Pages(store)
    now = pages.render("now", {})
    assert "Nothing needs you" in now
    assert "1 declined" in now
    listed = pages.render("tasks", {"status": "declined"})
    assert "No secrets" in listed
    assert "Retry" not in listed
    (task,) = StoreView(store).tasks()
    assert "declined" in pages.render("task", {"id": task.id})
