"""`converge event`, the items of `submit --wait`, and the options for durable work."""

from contextlib import closing

import pytest

from converge.coordination.task_manager import TaskManager
from converge.extensions.storage.sqlite import SQLiteStore
from tests.core.coordination.streams.test_task_io import append, events


@pytest.fixture
def tasks(converge, tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", f"sqlite:{tmp_path}/s.db")
    monkeypatch.setattr("converge.cli._commands.tasks._STARTING_SEC", 0)
    converge("submit", "f", "--id", "t")
    with closing(SQLiteStore(tmp_path / "s.db")) as store:
        yield TaskManager(store)


def test_an_event_is_sent_once_or_refused(converge, tasks):
    for _ in range(2):
        assert converge("event", "t", "e", "true", "--key", "k").out == "Sent e to t.\n"
    converge("event", "t", "e")
    assert "The value is not JSON" in converge("event", "t", "e", "yes").err
    converge("cancel", "t")
    late = converge("event", "t", "e")
    assert (late.code, late.err) == (1, "Error: cannot send 'e': task t has already ended (cancelled)\n")
    assert events(tasks) == [True, None]


def test_items_go_to_standard_error_and_the_result_to_standard_output(converge, tasks):
    tasks.claim("a", "t")
    append(tasks, "half\x1b", {"read": 2})
    early = converge("submit", "f", "--id", "t", "--wait", "0.01")
    tasks.report("a", "t", 5)
    done = converge("submit", "f", "--id", "t", "--wait")
    assert (early.code, done.code, done.out) == (124, 0, "5\n")
    assert early.err.splitlines()[1:3] == done.err.splitlines()[1:] == ["half\\x1b", '{"read": 2}']


def test_a_source_is_a_line_after_the_text_that_cites_it(converge, tasks):
    tasks.claim("a", "t")
    source = {"type": "source", "url": "https://example.org/tides", "title": "Tides\x1b"}
    append(tasks, {"type": "text", "text": "At noon."}, source)
    tasks.report("a", "t", 5)
    lines = converge("submit", "f", "--id", "t", "--wait").err.splitlines()
    assert lines[1:] == ["At noon.", "source: https://example.org/tides Tides\\x1b"]


def test_a_fresh_retry_does_not_resume(converge, tasks):
    converge("cancel", "t")
    assert converge("retry", "t", "--fresh").out == "t~2\n"
    assert "resumes" not in tasks.get_task("t~2").constraints
    assert "already retried as t~2" in converge("retry", "t", "--fresh").err


def test_a_delayed_task_cannot_be_claimed_yet(converge, tasks):
    assert converge("submit", "f", "--id", "later", "--delay", "600").code == 0
    assert not tasks.claim("a", "later")
    assert converge("submit", "f", "--delay", "-1").code == 1
