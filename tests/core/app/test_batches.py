"""Short tasks are claimed ahead and sent to a process together. Each still runs as if it were alone."""

import asyncio
import importlib
import logging
import random
import shutil
import sys
import uuid
from collections import Counter
from pathlib import Path

import pytest

from converge.core.identity import Identity
from converge.core.task import Task, TaskState
from converge.observability.metrics import MetricsCollector
from converge.observability.tracing import register_span_exporter, unregister_span_exporter
from converge.plugins import hookimpl
from converge.policy.safety import ActionPolicy
from converge.runtime._processes.worker import ToolWorker
from converge.runtime.lifecycle import Lifecycle
from tests.core.app.test_worker import Doing, running
from tests.core.runtime.conftest import until
from tests.thorough import THOROUGH, examples

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="processes start too slowly elsewhere")
soak = pytest.mark.soak

HARMLESS = ["raises", "emits", "logs", "large", "races"]
DISRUPTIVE = ["kills", "hangs", "cancelled", "awaits", "closes"]
SEEDS = range(examples(24)) if THOROUGH else [9]


@pytest.fixture
def jobs(tmp_path, monkeypatch):
    name = f"batch_tasks_{uuid.uuid4().hex}"
    shutil.copy(Path(__file__).with_name("batch_tasks.py"), tmp_path / f"{name}.py")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module(name)
    del sys.modules[name]


@pytest.fixture
def batched(monkeypatch):
    """The ids of the tasks that a process was sent behind another."""
    ids, call = set(), ToolWorker.call

    def noting(*args, more=(), **kwargs):
        ids.update(each.task_id for each, _ in more)
        return call(*args, more=more, **kwargs)

    monkeypatch.setattr(ToolWorker, "call", noting)
    return ids


def task_of(kind, number, pool_id=None, **constraints):
    inputs = {"kind": kind, "number": number, "text": f"{number:5}" * 20_000 if kind == "large" else ""}
    # A task with a timeout of less than a second is not claimed ahead.
    constraints |= {"hangs": {"timeout_sec": 1.0}, "session": {"session": "one"}}.get(kind, {})
    return Task(objective="act", inputs=inputs, required_capabilities=["act"], constraints=constraints, pool_id=pool_id)


def mix(rng, slow, pool_id):
    kinds = ["quick"] * 60 + HARMLESS * 2 + rng.sample(DISRUPTIVE, 3) + ["session"] * 2 + ["slow"] * slow
    rng.shuffle(kinds)
    return [
        task_of(kind, number, rng.choice([None, pool_id]), **rng.choice([{}, {"timeout_sec": 600}]))
        for number, kind in enumerate(["quick"] * 20 + kinds)
    ]


async def warm_up(jobs, batched):
    for _ in range(50):
        await jobs.act.submit_many(["quick"] * 40, range(40))
        if batched:
            return
    pytest.fail("no batch was sent")


async def ended(jobs, tasks):
    await asyncio.gather(*(jobs.act.handle(task.id) for task in tasks), return_exceptions=True)


def of_kind(tasks, *kinds):
    return [task for task in tasks if task.inputs["kind"] in kinds]


def emitted(jobs, tasks):
    return {task.id: [item for _, item in jobs.act.handle(task.id).stream()] for task in tasks}


async def cancel_once_begun(jobs, batched, tasks):
    """Cancel each task when it has begun. One that races its cancel may also just have been sent."""
    while tasks:
        await asyncio.sleep(0.002)
        ledger = (jobs.HERE / "ledger").read_text()
        for task in [*tasks]:
            if task.id in ledger or (task.inputs["kind"] == "races" and task.id in batched):
                jobs.act.handle(task.id).cancel()
                tasks.remove(task)


@pytest.mark.guarantee("Batching does not change a")
@pytest.mark.parametrize("seed", SEEDS)
async def test_each_task_of_a_mix_ends_as_it_would_alone(jobs, batched, caplog, seed):
    rng, manager = random.Random(seed), jobs.app.tasks
    count, max_tasks = rng.choice([1, 2, 3]), rng.choice([None, None, 45])
    settings = f"[run.task_processes]\ncount = {count}\n" + (f"max_tasks = {max_tasks}\n" if max_tasks else "")
    (jobs.HERE / "converge.toml").write_text(settings)
    if pool_id := rng.choice([None, "crew"]):
        jobs.app.pool(pool_id).add(jobs.act)
    tasks = mix(rng, count - 1, pool_id)

    async with asyncio.timeout(60), jobs.app.workers():
        await warm_up(jobs, batched)
        await asyncio.to_thread(manager.submit_many, tasks)
        cancelling = cancel_once_begun(jobs, batched, of_kind(tasks, "cancelled", "races"))
        await asyncio.gather(ended(jobs, [task for task in tasks if task.inputs["kind"] != "slow"]), cancelling)
        (jobs.HERE / "gate").touch()  # so all the others have ended while the slow ones ran
        await ended(jobs, tasks)
    streams = await asyncio.to_thread(emitted, jobs, tasks)

    assert batched & {task.id for task in tasks}
    began, finished = (Counter(task_id for task_id, _, _ in jobs.noted(event)) for event in ("began", "ended"))
    attempts = {task_id: attempt for task_id, attempt, _ in jobs.noted("began")}
    for task in manager.get_tasks(task.id for task in tasks):
        kind, number, text = (task.inputs[name] for name in ("kind", "number", "text"))
        story = kind, [(each.event, each.reason) for each in manager.history(task.id)]
        if kind == "races" and task.state is TaskState.CANCELLED:
            assert began[task.id] <= 1, story
            continue
        state, error = {
            "raises": (TaskState.FAILED, f"number {number}"),
            "kills": (TaskState.FAILED, "signal 9"),
            "hangs": (TaskState.FAILED, "timed out"),
            "cancelled": (TaskState.CANCELLED, ""),
        }.get(kind, (TaskState.COMPLETED, None))
        assert task.state is state, story
        # On a busy host, a timeout may come before the first line of the function.
        assert began[task.id] == 1 or (kind, began[task.id]) == ("hangs", 0), story
        assert attempts.get(task.id, task.attempt) == task.attempt, story
        assert finished[task.id] == (error is None), story
        if error is None:
            assert task.result == [number, text, task.id, task.id], story
        else:
            assert error in (task.error or ""), story
        assert streams[task.id] == ([[number, 0], [number, 1]] if kind == "emits" else [])
    logged = [(each.task_id, each.getMessage()) for each in caplog.records if each.name == jobs.log.name]
    assert sorted(logged) == sorted((task.id, f"number {task.inputs['number']}") for task in of_kind(tasks, "logs"))
    assert len(jobs.noted("negated")) == len(of_kind(tasks, "awaits"))
    turns = [task.id for task in of_kind(tasks, "session")]
    assert [task_id for task_id in began if task_id in turns] == turns
    if max_tasks:
        assert max(Counter(pid for _, _, pid in jobs.noted("began") + jobs.noted("negated")).values()) <= max_tasks
    raised = [each for each in caplog.records if each.levelno >= logging.ERROR and each.exc_info]
    assert [each.getMessage() for each in raised if not hasattr(each, "task_id")] == []  # only tasks have failed


@soak
@pytest.mark.parametrize("seed", SEEDS)
async def test_a_stop_amid_batches_loses_no_result_and_repeats_no_finished_task(jobs, batched, seed):
    tasks, manager = [task_of("quick", number) for number in range(300)], jobs.app.tasks
    ids = {task.id for task in tasks}
    async with jobs.app.workers():
        await warm_up(jobs, batched)
        await asyncio.to_thread(manager.submit_many, tasks)
        wanted = random.Random(seed).randrange(1, 100)
        # Reading all tasks in each look would starve the worker, which shares this loop.
        await until(lambda: len(batched & ids) >= wanted or not manager.open_among([tasks[-1].id]))
    finished = [task_id for task_id, _, _ in jobs.noted("ended") if task_id in ids]
    states = {task.id: task.state for task in manager.get_tasks(ids)}
    assert len(finished) == len(set(finished))
    assert states == dict.fromkeys(ids, TaskState.PENDING) | dict.fromkeys(finished, TaskState.COMPLETED)


@pytest.mark.parametrize(
    "name",
    [
        "spoil_in_process",
        pytest.param("spoil_in_thread", marks=soak),
        pytest.param("spoil_on_loop", marks=pytest.mark.soak),
    ],
)
async def test_a_task_changes_neither_its_stored_inputs_nor_the_context_of_the_next(jobs, name):
    rows = [{"tags": []}]
    async with jobs.app.workers():
        handles = getattr(jobs, name).submit_many([rows] * 40, range(40))
        assert await handles == [[None, "set on import", '[{"tags": []}]']] * 40
        stored = jobs.app.tasks.get_tasks(handle.id for handle in handles)
    assert [task.inputs["rows"] for task in stored] == [[{"tags": []}]] * 40


class Witness:
    """A listener and a span exporter."""

    def __init__(self):
        self.claimed, self.reported, self.spans = [], [], []

    @hookimpl
    def converge_task_claimed(self, claim):
        self.claimed.append(claim.task_id)

    @hookimpl
    def converge_task_reported(self, task_id):
        self.reported.append(task_id)

    def export(self, span):
        self.spans.append(span)


@pytest.mark.guarantee("Batching does not change a")
@pytest.mark.parametrize("name", [pytest.param("spoil_in_process", marks=soak), "spoil_on_loop"])
async def test_a_listener_or_exporter_that_joins_a_running_worker_sees_every_later_task(jobs, name):
    function = getattr(jobs, name)
    witness, lifecycle, metrics = Witness(), Lifecycle(), MetricsCollector()

    async def work():
        handles = function.submit_many([[{"tags": [number]}] for number in range(40)], range(40))
        assert [rows for *_, rows in await handles] == [f'[{{"tags": [{number}]}}]' for number in range(40)]
        return sorted(handle.id for handle in handles)

    worker = function.agent(Identity.generate())
    async with running(worker, jobs.app.tasks, lifecycle=lifecycle, metrics_collector=metrics):
        await work()
        register_span_exporter(witness)
        try:
            traced = await work()
        finally:
            unregister_span_exporter(witness)
        await work()
        lifecycle.add(witness)
        heard = await work()
    assert sorted(witness.claimed) == sorted(witness.reported) == heard
    assert sorted(span.attributes["converge.task.id"] for span in witness.spans if span.name == "work") == traced
    assert metrics.snapshot()["counters"]["converge_decisions_done_total"] == 4 * 40 * 2


@pytest.mark.parametrize("refused", ["ClaimTask", "ReportTask"])
async def test_a_policy_is_asked_about_claims_and_reports(jobs, refused):
    metrics, policy = MetricsCollector(), ActionPolicy({"ClaimTask", "ReportTask", "FailTask"} - {refused})
    options = {"metrics_collector": metrics, "executor_kwargs": {"safety_policy": (None, policy)}}
    handle = await jobs.spoil_on_loop.submit([{"tags": []}], 1).stored()
    async with running(jobs.spoil_on_loop.agent(Identity.generate()), jobs.app.tasks, **options):
        await until(lambda: metrics.snapshot()["counters"].get("converge_decisions_refused_total"))
    events = {each.event for each in jobs.app.tasks.history(handle.id)}
    assert ("claimed" in events, "completed" in events) == (refused == "ReportTask", False)


@pytest.mark.parametrize("is_heard", [False, True])
@pytest.mark.parametrize("late", ["result", pytest.param("error", marks=soak)])
async def test_the_ending_of_a_lost_attempt_does_not_end_the_next_of_the_same_worker(jobs, late, is_heard):
    manager, lifecycle = jobs.app.tasks, Lifecycle()
    if is_heard:
        lifecycle.add(Witness())

    async def work(task):
        if task.attempt > 1:
            return "fresh"
        manager.revoke_claim(task.id, by="operator")  # the worker has no turn between these and the ending
        assert manager.claim(worker.id, task.id)
        if late == "error":
            raise ValueError("stale")
        return "stale"

    worker = Doing(work)
    async with running(worker, manager, lifecycle=lifecycle):
        task = await manager.wait_async(manager.submit(Task()), 10)
    assert (task.state, task.result, task.attempt) == (TaskState.COMPLETED, "fresh", 2)
