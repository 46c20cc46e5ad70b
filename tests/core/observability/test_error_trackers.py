"""What an error tracker gets of a failed task: through the log, and with Sentry's real SDK in a program of its own."""

import asyncio
import json
import logging
import logging.config
import os
import subprocess
import sys
import traceback
from pathlib import Path

import pytest

from converge.app import App, TaskFailed
from converge.observability._error_copy import copy_error, rebuild_error
from converge.observability.logging import _all_loggers

pytestmark = pytest.mark.quick

PROGRAM = Path(__file__).with_name("tracked_tasks.py")
HIDDEN = "4111-2222-3333-4444"


async def test_failures_have_one_template_and_their_exception_also_after_a_dict_config(caplog, monkeypatch):
    app = App("memory")

    @app.task
    async def charge(order: int) -> None:
        raise KeyError("price")

    for logger in _all_loggers():
        monkeypatch.setattr(logger, "disabled", logger.disabled)
    monkeypatch.setattr(logging.config, "_clearExistingHandlers", lambda: None)  # it would close those of pytest
    async with app:
        logging.config.dictConfig({"version": 1})
        for order in (1, 2):
            with pytest.raises(TaskFailed):
                await charge.submit(order)

    first, second = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert first.msg == second.msg
    assert "charge, failed: KeyError: 'price'" in second.getMessage()
    kind, error, stack = second.exc_info
    assert (kind, str(error)) == (KeyError, "'price'")
    assert [frame.line for frame in traceback.extract_tb(stack)] == ['raise KeyError("price")']


class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError


@pytest.mark.parametrize(
    "error",
    [
        FileNotFoundError(2, "not found", "a.txt"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
        json.JSONDecodeError("bad", "{", 1),
        subprocess.CalledProcessError(1, "ls"),
        ExceptionGroup("two", [KeyError(1), asyncio.InvalidStateError()]),
    ],
    ids=lambda error: type(error).__name__,
)
def test_a_rebuilt_exception_reads_like_the_original(error):
    rebuilt = rebuild_error(json.loads(json.dumps(copy_error(error))))
    assert traceback.format_exception(rebuilt) == traceback.format_exception(error)


def test_an_exception_that_causes_itself_and_has_no_text_is_copied():
    error = Unprintable()
    error.__cause__ = error
    assert traceback.format_exception(rebuild_error(copy_error(error))) == [f"{__name__}.Unprintable\n"]


@pytest.fixture
def track(tmp_path):
    def track(*scenarios, init="import", program=PROGRAM):
        environment = os.environ | {"INIT": init, "HIDDEN": HIDDEN}
        command = [sys.executable, program, *scenarios]
        (tmp_path / "events").touch()
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return [*map(json.loads, (tmp_path / "events").read_text().splitlines())]

    return track


def exceptions_of(event):
    return [
        (error["type"], error["value"], error["stacktrace"]["frames"][-1]["function"])
        for error in event["exception"]["values"]
    ]


NO_PRICE = [("KeyError", "'tea'", "look_up"), ("NoPrice", "no price for tea", "look_up")]


@pytest.mark.soak_except("coroutine-hook", "plain-import", "workflow-import")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "init"),
    [
        *(("coroutine", init) for init in ("import", "hook")),
        *(("plain", init) for init in ("import", "hook", "main")),
        ("workflow", "import"),
    ],
)
def test_sentry_gets_one_event_for_each_final_failure_with_only_its_own_user(track, name, init):
    events = track(name, init=init)
    assert [exceptions_of(event) for event in events] == [NO_PRICE] * 3
    assert len({event["logentry"]["message"] for event in events}) == 1

    by_user = {event.get("user", {}).get("id", ""): event for event in events}
    assert by_user.keys() == {"ann", "bob", ""}
    for user, event in by_user.items():
        assert "user=" not in event["logentry"]["formatted"]
        assert {"ann", "bob"} & {*event.get("tags", ())} == {user} - {""}
        assert init == "hook" or event["tags"]["shop"] == "north"
        crumbs = [crumb["message"] for crumb in event["breadcrumbs"]["values"] if crumb["category"] == "shop"]
        is_heard = user and init != "main"  # breadcrumbs are kept only where `init` has run
        assert crumbs == ([f"{user} is here"] if is_heard else [])
        assert not any(f"'{other}'" in str(event["breadcrumbs"]) for other in ("ann", "bob"))


@pytest.mark.slow
@pytest.mark.parametrize("init", [pytest.param("import", marks=pytest.mark.soak), "main"])
def test_an_error_that_a_plain_task_logs_or_gives_up_with_is_one_event(track, init):
    (logged, gave_up) = track("complain", "give_up", init=init)
    assert exceptions_of(logged) == NO_PRICE
    assert exceptions_of(gave_up) == [("GiveUp", "closed", "give_up")]


@pytest.mark.slow
def test_sentry_gets_no_hidden_input_of_an_agent_or_of_its_subtasks(track):
    events = track("desk")
    assert HIDDEN not in json.dumps(events)
    assert len({event["logentry"]["message"] for event in events}) == 1
    assert sorted(exceptions_of(event)[0] for event in events) == [
        ("PermissionError", "<hidden> has expired", "instructions"),
        ("ValueError", "<hidden> is blocked", "pay"),
        ("ValueError", "<hidden> is blocked", "pay_plain"),
    ]


@pytest.mark.slow
def test_for_plain_tasks_the_hook_that_sets_up_sentry_also_runs_where_they_are_reported(track, tmp_path):
    (event,) = track("give_up", init="hook")
    assert exceptions_of(event) == [("GiveUp", "closed", "give_up")]
    assert len((tmp_path / "loaded").read_text().split()) == 1  # the later hook has run only for the task


@pytest.mark.slow
@pytest.mark.parametrize("init", ["import", "main"])
def test_sentry_gets_no_local_variables_from_our_loggers_or_from_tasks_with_hidden_inputs(track, init):
    events = track(init=init, program=PROGRAM.with_name("tracked_variables.py"))
    assert HIDDEN not in json.dumps(events)
    assert [(event["logentry"]["message"], '"vars"' in json.dumps(event)) for event in events] == [
        ("before any task", False),
        ("in the worker", False),
        ("with a stack", False),
        ("in a process", False),
        *[("in a subtask", False)] * 3,
        ("%s failed: %s", False),
        ("without hidden inputs", True),
    ]


@pytest.mark.slow
def test_the_process_of_a_plain_task_masks_the_hidden_inputs_of_each_task(track):
    events = track("two customers", init="import", program=PROGRAM.with_name("tracked_variables.py"))
    assert [event["extra"]["card"] for event in events if "card" in event["extra"]] == ["<hidden>"] * 8
