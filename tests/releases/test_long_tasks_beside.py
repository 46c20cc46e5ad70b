"""A worker of either release takes over a model's task after a kill, and no effect is repeated because of that."""

import signal
import time

import pytest

from tests.releases.clerks import keyed_effects_in, submit_and_die
from tests.releases.deployment import PATIENCE_SEC
from tests.releases.recorded import PREVIOUS_RELEASE, RELEASE_0_7
from tests.releases.side_by_side import (
    SIDE_BY_SIDE,
    beside_0_6,
    beside_0_6_and_the_previous_release,
    beside_0_7,
    beside_0_7_and_the_previous_release,
    beside_the_previous_release,
    output_of,
    result_of,
)

pytestmark = SIDE_BY_SIDE

# Each place that calls `die_once` kills its worker if the test has made a file of that name.
CLERKS = '''
import json
import os
from pathlib import Path

from converge.app import current_call, tool
from converge.extensions.llm import LLMAgent, Reply, ScriptedProvider, ToolCall
from converge.extensions.llm.errors import Rejected

FOLDER = Path(os.environ["SHARED_FOLDER"])


def die_once(place):
    if (FOLDER / place).exists():
        (FOLDER / place).unlink()
        os.kill(os.getpid(), 9)


def note_effect(what):
    with (FOLDER / "clerk.log").open("a") as file:
        file.write(json.dumps([what, current_call().once_key, SIDE]) + "\\n")


@tool
async def transfer(order: int) -> str:
    """Pay by transfer."""
    if not (FOLDER / "logged in").exists():
        raise PermissionError("log in first")
    note_effect("transfer")
    die_once("in the repeat")
    return "PAID"


@tool
async def log_in() -> str:
    """Log in."""
    (FOLDER / "logged in").touch()
    return "ok"


@tool
async def cheque(order: int) -> str:
    """Pay by cheque."""
    note_effect("cheque")
    return "PAID"


def cashier_model(messages):
    plan = [("transfer", {"order": 7}), ("log_in", {}), ("transfer", {"order": 7}), ("cheque", {"order": 7})]
    results = [message.content for message in messages if message.role == "tool"]
    if len(results) == 2:
        die_once("before the repeat")
    if not any("PAID" in result for result in results):
        return Reply("", (ToolCall("1", *plan[min(len(results), 3)]),))
    die_once("after the payment")
    return "Done."


@tool(read_only=True)
async def source(number: int) -> str:
    """Read a source."""
    return "x" * (50_000 if number == 2 else 900)


@tool
async def chapter(number: int, text: str) -> str:
    """Write a chapter."""
    note_effect(f"chapter {number}")
    return "written"


def author_model(messages):
    if "Write a summary" in messages[-1].content:
        note_effect("summary")
        return "Some chapters are written."
    ids = [call.id for message in messages for call in message.tool_calls]
    number = int(ids[-1].split("-")[0]) + 1 if ids else 0
    die_once(f"round {number}")
    wanted = [("source", {"number": number}), ("source", {"number": -1})]
    wanted += [("chapter", {"number": number, "text": "y" * 900})]
    if number == 3:
        wanted += [("read_result", {"result_id": "r3.0"}), ("editor", {"request": "A"}), ("editor", {"request": "B"})]
    calls = tuple(ToolCall(f"{number}-{place}", *call) for place, call in enumerate(wanted))
    return "Done." if number == 30 else Reply("", calls)


def editor_model(messages):
    note_effect(f"edit {messages[-1].content}")
    return "Fine."


def novelist_model(messages):
    has_hero = "Quentin" in "".join(message.content for message in messages)
    if "Write a summary" in messages[-1].content:
        die_once("in the summary")
        if has_hero and (FOLDER / "after no summary").exists():
            (FOLDER / "has strayed").touch()
            remark = "One more look." if IS_SINCE_0_8 else ""  # 0.7 would take it for the summary
            return Reply(remark, (ToolCall("0", "source", {"number": 0}),))
        is_first = "chapter 0." in str(messages)
        note_effect("first summary" if is_first else "summary")
        return "The hero is Quentin." if is_first or has_hero else "There is no hero."
    if has_hero:
        die_once("after no summary" if (FOLDER / "has strayed").exists() else "after the summary")
    ids = [call.id for message in messages for call in message.tool_calls]
    number = int(ids[-1].split("-")[0]) + 1 if ids else 0
    if number == 40:
        return "Quentin" if has_hero else "nobody"
    wanted = [("source", {"number": -number}), ("chapter", {"number": number, "text": "y" * 900})]
    return Reply(f"Now chapter {number}.", tuple(ToolCall(f"{number}-{at}", *call) for at, call in enumerate(wanted)))


def auditor_model(messages):
    if "Write a summary" in messages[-1].content:
        die_once("in the summary")
        note_effect("summary")
        return "All is well."
    ids = [call.id for message in messages for call in message.tool_calls]
    number = int(ids[-1]) + 1 if ids else 0
    die_once(f"round {number}")
    return "Done." if number == 40 else Reply("", (ToolCall(str(number), "source", {"number": -number}),))


@tool
async def scan() -> bytes:
    """Scan a page."""
    note_effect("scan")
    return b"\\x89PNG\\r\\n\\x1a\\n"


def archivist_model(messages):
    if any(message.attachments for message in messages):
        raise Rejected("the image cannot be decoded", status=400)
    results = [message for message in messages if message.role == "tool"]
    if len(results) == 2:
        die_once("after the rejection")
        return "Done."
    return Reply("", (ToolCall("1", "log_in" if results else "scan", {}),))


writer = ScriptedProvider(author_model)
writer.context_tokens = 12_000
editor = app.add("editor", LLMAgent, ScriptedProvider(editor_model))
cashier = app.add("cashier", LLMAgent, ScriptedProvider(cashier_model), tools=[transfer, log_in, cheque])
new_options = {"long_tasks": True} if IS_SINCE_0_7 else {}
author = app.add("author", LLMAgent, writer, tools=[source, chapter, editor], **new_options)
narrator = ScriptedProvider(novelist_model)
narrator.context_tokens = 12_000
novelist = app.add("novelist", LLMAgent, narrator, tools=[source, chapter], **new_options)
checker = ScriptedProvider(auditor_model)
checker.context_tokens = 12_000
auditor = app.add("auditor", LLMAgent, checker, tools=[source], **new_options)
archivist = app.add("archivist", LLMAgent, ScriptedProvider(archivist_model), tools=[scan, log_in])
'''


@pytest.fixture
def clerks(old, new):
    for side in (old, new):
        side.add_to_program(CLERKS)


@beside_0_6
@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize(
    ("first", "place", "paid_by"),
    [
        ("old", "after the payment", "cheque"),
        ("old", "before the repeat", "transfer"),
        ("new", "before the repeat", "cheque"),
    ],
)
def test_a_task_without_a_repeat_is_taken_over_and_pays_once(old, new, clerks, tmp_path, first, place, paid_by):
    first, second = (old, new) if first == "old" else (new, old)
    task_id = submit_and_die(first, "cashier", tmp_path, place)
    second.start_worker()
    assert result_of(second, "cashier", task_id) == "Done."
    assert [what for what, _, _ in keyed_effects_in(tmp_path)] == [paid_by]


@beside_0_6
@pytest.mark.parametrize(("kind", "place"), [("sqlite", "after the payment"), ("postgres", "in the repeat")])
def test_0_6_leaves_a_task_with_a_repeat_alone(old, new, clerks, tmp_path, place):
    def wait_until_left_alone(task_id):
        deadline = time.monotonic() + PATIENCE_SEC
        while "Only an agent of the kind" not in old.converge("why", task_id).stdout:
            assert time.monotonic() < deadline

    task_id = submit_and_die(new, "cashier", tmp_path, place)
    old.start_worker()
    wait_until_left_alone(task_id)

    # Neither a cancel nor a retry by 0.6 opens the task to that release.
    output_of(old.converge("cancel", task_id))
    output_of(old.converge("retry", task_id))
    retry_id = f"{task_id}~2"
    wait_until_left_alone(retry_id)

    new.start_worker()
    assert result_of(old, "cashier", retry_id) == "Done."
    assert len(set(keyed_effects_in(tmp_path))) == 1
    assert [(what, side) for what, _, side in keyed_effects_in(tmp_path)] == [("transfer", "new")] * (
        1 + (place == "in the repeat")
    )


@beside_the_previous_release
@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize(
    ("kind", "place"), [("sqlite", "before the repeat"), ("postgres", "in the repeat"), ("sqlite", "after the payment")]
)
def test_a_task_with_a_repeat_is_taken_over_and_pays_under_one_key(old, new, clerks, tmp_path, first, place):
    first, second = (old, new) if first == "old" else (new, old)
    task_id = submit_and_die(first, "cashier", tmp_path, place)
    second.start_worker()
    assert result_of(second, "cashier", task_id) == "Done."
    payers = {"before the repeat": [second], "in the repeat": [first, second], "after the payment": [first]}[place]
    effects = keyed_effects_in(tmp_path)
    _, key, _ = effects[0]
    assert effects == [("transfer", key, side.name) for side in payers]


@beside_0_6_and_the_previous_release
@pytest.mark.parametrize("kind", ["sqlite"])
def test_a_long_task_goes_to_an_earlier_release_and_back_without_repeating_a_call(old, new, clerks, tmp_path):
    task_id = submit_and_die(new, "author", tmp_path, "round 15")
    (tmp_path / "round 20").touch()
    old.start_worker()
    assert old.worker.wait(PATIENCE_SEC) == -signal.SIGKILL
    new.start_worker()
    assert result_of(new, "author", task_id) == "Done."

    effects = [(what, side) for what, _, side in keyed_effects_in(tmp_path)]
    chapters = [(f"chapter {number}", "old" if 15 <= number < 20 else "new") for number in range(30)]
    assert [effect for effect in effects if effect[0].startswith("chapter")] == chapters
    assert sorted(what for what, _ in effects if what.startswith("edit")) == ["edit A", "edit B"]
    assert effects.index(("summary", "new")) < effects.index(("chapter 15", "old"))
    output_of(old.converge("task", task_id))
    output_of(old.converge("store", "check"))


@beside_0_7_and_the_previous_release
@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize("place", ["in the summary", "after the summary", "after no summary"])
def test_a_summary_of_one_release_serves_the_other(old, new, clerks, tmp_path, first, place):
    first, second = (old, new) if first == "old" else (new, old)
    task_id = submit_and_die(first, "novelist", tmp_path, place)
    second.start_worker()
    assert result_of(second, "novelist", task_id) == "Quentin"

    effects = [(what, side) for what, _, side in keyed_effects_in(tmp_path)]
    assert [what for what, _ in effects if what.startswith("chapter")] == [f"chapter {n}" for n in range(40)]
    writer = second if place == "in the summary" else first
    assert [side for what, side in effects if what == "first summary"] == [writer.name]
    output_of(first.converge("task", task_id))


@beside_0_7
@pytest.mark.parametrize("kind", ["sqlite"])
def test_0_7_clears_results_in_place_of_a_summary_that_has_begun(old, new, clerks, tmp_path):
    task_id = submit_and_die(new, "auditor", tmp_path, "in the summary")
    (tmp_path / "round 30").touch()
    old.start_worker()
    assert old.worker.wait(PATIENCE_SEC) == -signal.SIGKILL
    new.start_worker()
    assert result_of(new, "auditor", task_id) == "Done."


@beside_the_previous_release
@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize("first", ["old", "new"])
def test_each_release_writes_a_summary_of_results_that_the_other_has_begun(old, new, clerks, tmp_path, first):
    first, second = (old, new) if first == "old" else (new, old)
    task_id = submit_and_die(first, "auditor", tmp_path, "in the summary")
    second.start_worker()
    assert result_of(second, "auditor", task_id) == "Done."
    assert {(what, side) for what, _, side in keyed_effects_in(tmp_path)} == {("summary", second.name)}


@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize(
    ("release", "first"), [(RELEASE_0_7, "new"), (PREVIOUS_RELEASE, "new"), (PREVIOUS_RELEASE, "old")]
)
def test_the_other_release_does_not_send_a_rejected_file_again(old, new, clerks, tmp_path, first):
    first, second = (old, new) if first == "old" else (new, old)
    task_id = submit_and_die(first, "archivist", tmp_path, "after the rejection")
    second.start_worker()
    assert result_of(second, "archivist", task_id) == "Done."
    assert [what for what, _, _ in keyed_effects_in(tmp_path)] == ["scan"]
