"""Generated workflows and chats are recorded with crashes, and backtested with and without a planted change."""

import asyncio
import json
import subprocess
import sys
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from converge.coordination.approvals import Approvals
from converge.core.task import TaskState
from converge.testing.simulation import run_in_virtual_time
from tests.core.backtest import generated_edits
from tests.core.backtest.generated_notes import CHANGES, FOLDER_VARIABLE, take_notes
from tests.core.backtest.generated_recording import Deployment
from tests.thorough import examples

TURNS = 5


def batches(count, size):
    """Parametrize a test with ranges of seeds. The tasks of one range share a store, and its few processes."""
    ranges = [range(first, first + size) for first in range(0, count, size)]
    return pytest.mark.parametrize("seeds", ranges, ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}")


@pytest.fixture
def deploy(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path))
    return lambda name: Deployment(Path(__file__).with_name(name), tmp_path, monkeypatch)


async def decide_approvals(deployment, seconds):
    """Decide on each request for so long."""
    approvals = Approvals(deployment.store)
    while seconds > 0:
        await asyncio.sleep(min(seconds, 0.7))
        seconds -= 0.7
        for request in approvals.waiting():
            decide = approvals.approve if request.decision["params"]["is_wanted"] else approvals.deny
            decide(request.id, by="carol")


def events_in(plan):
    """Return the events that a task waits for itself."""
    kind, label, parts = plan
    if kind.endswith("child"):
        return []
    return [label] if kind in ("event", "confirmed payment") else [event for part in parts for event in events_in(part)]


def open_tasks(deployment):
    states = (TaskState.PENDING, TaskState.ASSIGNED)
    return [task for state in states for task in deployment.tasks.list_tasks(state, limit=10_000)]


async def send_events(deployment, seconds):
    await decide_approvals(deployment, seconds / 2)
    for task in open_tasks(deployment):
        name = task.required_capabilities[0]
        if name not in ("flow", "child") or "cleans_up" in task.constraints:
            continue
        for label in events_in(task.inputs["plan"]):
            with suppress(ValueError):  # the task has just ended
                await getattr(deployment.program, name).handle(task.id).send(label, "yes", key=label)
    await decide_approvals(deployment, seconds / 2)


async def record_flows(deployment, seeds):
    chance = Random(seeds[0])
    deployment.start()
    plans = [deployment.program.generate(Random(seed), str(seed)) for seed in seeds]
    task_ids = [deployment.program.flow.submit(plan).id for plan in plans]
    for _ in range(2):
        await deployment.crash_after(send_events(deployment, chance.uniform(0.5, 3)))
    async with deployment.program.app.workers():
        while open_tasks(deployment):
            await send_events(deployment, 6)
    return task_ids


def submit_turn(deployment, seed, turn):
    chance = Random(f"{seed} {turn}")
    agent = deployment.program.desk.options(session=f"chat {seed}")
    kept = [f"Question #{seed}.{number}" for number in range(chance.randint(0, turn))]
    edit = chance.choice(["history", "rewind", *["none"] * 6])
    if edit == "history":
        pairs = [[{"role": "user", "content": text}, {"role": "assistant", "content": "Yes."}] for text in kept]
        agent = agent.options(history=[message for pair in pairs for message in pair])
    elif edit == "rewind":
        call = {"name": "look", "arguments": {"label": "old"}, "status": "done"}
        told = {"files": [], "status": "done", "answer": "Yes.", "calls": [call], "dropped_calls": []}
        turns = [{"objective": text, **told} for text in kept]
        agent = agent._rewinding({"turns": turns, "dropped_count": 1, "dropped_calls": [call]})
    topic = chance.choice(["password", "card", *["order"] * 8])
    return agent.submit(f"My {topic} #{seed}.{turn}")


async def record_chats(deployment, seeds):
    chance = Random(seeds[0])
    deployment.start()
    for turn in range(TURNS):
        task_ids = [submit_turn(deployment, seed, turn).id for seed in seeds]
        if chance.random() < 0.5:
            await deployment.crash_after(decide_approvals(deployment, chance.uniform(0.1, 2)))
        async with deployment.program.app.workers():
            await decide_approvals(deployment, chance.uniform(0.1, 2))
            for task_id in chance.sample(task_ids, len(task_ids) // 10):
                deployment.tasks.cancel_task(task_id)
            await decide_approvals(deployment, 6)
            for task_id in task_ids:
                deployment.tasks.cancel_task(task_id)
            await asyncio.sleep(1)


def record(deployment, recording, seeds):
    recorded = run_in_virtual_time(asyncio.wait_for(recording(deployment, seeds), 200), seed=seeds[0])
    deployment.save()
    assert take_notes(deployment.folder, "effects")
    return recorded


def choose_changes(places, task_at):
    """Return a change at one of the places of each task."""
    by_task = defaultdict(list)
    for place in sorted({*places}):
        by_task[task_at(place)].append(place)
    chances = {task: Random(task) for task in by_task}
    return {chance.choice(by_task[task]): chance.choice(CHANGES) for task, chance in chances.items()}


def wrong_verdicts(verdicts, changed, label_of):
    """Return the verdicts that are not `calls` for the tasks with the `changed` labels, or not `same` for others."""
    expected = {task_id: "calls" if label_of(task_id) in changed else "same" for task_id in verdicts}
    wrong = [verdict for task_id, verdict in verdicts.items() if verdict["verdict"] != expected[task_id]]
    return [f"{label_of(verdict['id'])}: {verdict}" for verdict in wrong]


@pytest.mark.guarantee("A backtest runs a step")
@batches(examples(400), size=20)
def test_a_workflow_is_the_same_unless_a_call_is_changed_and_no_step_runs(deploy, seeds):
    deployment = deploy("generated_flows.py")
    folder = deployment.folder
    task_ids = record(deployment, record_flows, seeds)
    take_notes(folder, "reached")  # only the last try of a task is compared, so the backtest has to name the places

    def seed_of(task_id):
        return deployment.tasks.get_task(task_id).inputs["plan"][1]

    def seed_at(place):
        return place.partition(".")[0]

    verdicts = deployment.backtest(*task_ids)
    assert wrong_verdicts(verdicts, (), seed_of) == []
    assert verdicts.keys() == {*task_ids}

    changes = choose_changes(take_notes(folder, "reached"), seed_at)
    assert changes
    verdicts = deployment.backtest(*task_ids, changes=changes)
    assert wrong_verdicts(verdicts, {*map(seed_at, changes)}, seed_of) == []
    assert take_notes(folder, "effects") == []


def test_the_question_about_a_refund_is_no_part_of_the_error_that_is_compared(deploy):
    deployment = deploy("generated_flows.py")
    (task_id,) = record(deployment, record_flows, range(368, 369))
    assert "it is not resumed" in deployment.tasks.get_task(task_id).error
    assert deployment.backtest(task_id)[task_id]["verdict"] == "same"


@pytest.mark.guarantee("A backtest runs a step")
@batches(examples(200) // 2, size=5)
def test_a_turn_is_the_same_unless_a_call_is_changed_and_sees_its_history_and_no_tool_runs(deploy, seeds):
    deployment = deploy("generated_chats.py")
    folder = deployment.folder
    record(deployment, record_chats, seeds)
    recorded = take_notes(folder, "requests")

    def turn_of(task_id):
        return deployment.tasks.get_task(task_id).objective.split()[-1]

    def turn_at(place):
        return place.split()[0]

    verdicts = deployment.backtest()
    assert wrong_verdicts(verdicts, (), turn_of) == []
    assert len(verdicts) > len(seeds)
    assert take_notes(folder, "requests") == []

    changes = choose_changes(take_notes(folder, "reached"), turn_at)
    changed = {*map(turn_at, changes)}
    assert changes
    # The specialists of stopped turns are tried by themselves, and may not be where the change of their turn is.
    turn_ids = [task_id for task_id in verdicts if deployment.tasks.get_task(task_id).parent_id is None]
    assert wrong_verdicts(deployment.backtest(*turn_ids, changes=changes), changed, turn_of) == []
    unchanged_requests = [request for request in take_notes(folder, "requests") if request[0] not in changed]
    assert unchanged_requests
    assert [request for request in unchanged_requests if request not in recorded] == []
    assert take_notes(folder, "effects") == []


@pytest.mark.soak_except("1")
@pytest.mark.guarantee("A backtest runs a step")
@pytest.mark.parametrize("seed", range(examples(100) // 5))
def test_no_changed_hook_wait_or_default_is_the_same_and_each_refactoring_is(tmp_path, seed):
    parts = generated_edits.generate(seed)

    def run(name, versions, *command):
        program = generated_edits.write_program(tmp_path / name, parts, versions, f"{seed} {name}")
        arguments = [sys.executable, *(program if word == "PROGRAM" else word for word in command)]
        return subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False)

    recorded = run("recorded", [generated_edits.RECORDED] * len(parts), "PROGRAM")
    assert recorded.returncode == 0, recorded.stderr

    # Each part is changed in one of the two backtests, and refactored in the other.
    halves = Random(seed).choices(["first", "second"], k=len(parts))
    for name in ("first", "second"):
        versions = [generated_edits.CHANGED if half == name else generated_edits.REFACTORED for half in halves]
        options = ["--json", "--limit", "100", "--recorded", "instructions"]
        tried = run(name, versions, "-m", "converge.cli", "backtest", "PROGRAM", *options)
        verdicts = {line["title"].removesuffix("()"): line for line in map(json.loads, tried.stdout.splitlines())}
        assert len(verdicts) == len(parts), tried.stderr
        wrong = []
        for number, part in enumerate(parts):
            verdict = verdicts[f"part_{number}"]
            expected = part.verdict_if_changed if halves[number] == name else "same"
            is_skip_for_change = verdict["verdict"] != "skipped" or "has changed" in verdict["notes"][0]
            if verdict["verdict"] != expected or not is_skip_for_change:
                wrong.append(f"{part.label}: not {expected}, but {verdict['verdict']} {verdict['notes']}")
        assert not wrong, "\n".join(wrong)
        assert "Not compared" not in tried.stderr
