"""Every count and every search equals what reading all tasks gives, after any history."""

import random
from collections import Counter
from contextlib import suppress

import pytest

from converge.coordination._tasks.counts.function_stats import Figures
from converge.coordination._tasks.moves import FailMove, ReleaseMove
from converge.coordination.controls import Control
from converge.coordination.errors import TaskError
from converge.coordination.task_manager import TaskManager
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import Selector, StoreView

STATUS = {"pending": "waiting", "assigned": "running", "completed": "done"}
CAUSES = ["ValueError at shop.py:21", "KeyError at shop.py:40"]


class Clock:
    now = 1_800_000_000.0

    def time(self):
        return self.now

    monotonic = time


@pytest.fixture(params=["memory", "sqlite"])
def store(request, tmp_path):
    with MemoryStore() if request.param == "memory" else SQLiteStore(tmp_path / "s.db", "process") as opened:
        yield opened


def new_task(rng, number, earlier):
    name = rng.choice(["charge", "export", "mail"])
    inputs = {"customer": rng.choice(["c1", "c2", 42]), "order": {"id": rng.randrange(3)}}
    inputs = {key: value for key, value in inputs.items() if rng.random() < 0.8}
    if rng.random() < 0.1:
        inputs["text"] = "x" * 3000
    options = {"index": ["customer"]}, {"delay_sec": 50}, {"max_retries": 1, "retry_backoff_sec": 30}
    options += {"limits": [{"running": 1, "per": "customer"}]}, {"index": ["order.id", "customer"]}
    constraints = {key: value for option in options if rng.random() < 0.3 for key, value in option.items()}
    needs = [rng.choice(earlier)] if earlier and rng.random() < 0.1 else []
    return Task(
        f"t{number}",
        name,
        inputs,
        constraints=constraints,
        required_capabilities=[name],
        priority=rng.randrange(2),
        depends_on=needs,
    )


def live(store, clock, rng, steps, monkeypatch):
    """Make a random history, by two builds."""
    managers = []
    for build in "40", "41":
        monkeypatch.setenv("CONVERGE_BUILD", build)
        managers.append(TaskManager(store, clock=clock))
    for step in range(steps):
        clock.now += rng.random()
        tasks = rng.choice(managers)
        ids = tasks.find_ids("")
        target = rng.choice(ids or ["none"])
        with suppress(TaskError):
            match rng.choice("sssscfffpwxrdh"):
                case "s":
                    tasks.submit(new_task(rng, step, ids))
                case "x":
                    tasks.cancel_task(target)
                case "r":
                    tasks.requeue(target)
                case "d":
                    tasks.forget(target)
                case _ as action if tasks.claim(agent := f"agent{step}", target):
                    details = {"cause": rng.choice(CAUSES)}
                    moves = {
                        "f": FailMove(agent, target, f"order {step} {rng.choice(['lost', 'late'])}", details=details),
                        "p": ReleaseMove(agent, target, 40.0, waits_for="an event"),
                    }
                    if action in moves:
                        tasks.carry_out([moves[action]])
                    elif action != "h":
                        tasks.report(agent, target, 1)


def status_of(value):
    return "retried" if value.get("retried") else STATUS.get(value["state"], value["state"])


def state_of(value, now):
    """The column of a stored task, given that no worker runs."""
    if value["state"] != "pending":
        return "retried" if value.get("retried") else value["state"].replace("assigned", "running")
    if value.get("blocked"):
        return "blocked"
    if value.get("not_before", 0) > now:
        return "asleep" if value.get("waits_for") else "delayed"
    return "ready"


def check_against_all_tasks(store, clock, rng):
    values = {value["id"]: value for value, _ in store.get_many(store.list("task:")).values()}
    inputs = {task.id: task.inputs for task in TaskManager(store).get_tasks(values)}
    view = StoreView(store, clock=clock, open_limit=5)

    expected = Counter((value["objective"], state_of(value, clock.now)) for value in values.values())
    columns = [
        "ready",
        "limited",
        "delayed",
        "asleep",
        "blocked",
        "running",
        "completed",
        "failed",
        "retried",
        "cancelled",
    ]
    assert +Counter({(row["name"], state): row[state] for row in view.functions() for state in columns}) == expected
    statuses = Counter(map(status_of, values.values()))
    assert [view.counts()[each] for each in ("running", "waiting", "failed")] == [
        statuses[each] for each in ("running", "waiting", "failed")
    ]
    grouped = Counter()
    for task, count in view.groups():
        grouped[view.status(task)] += count
    assert grouped == +Counter({each: statuses[each] for each in ("running", "waiting", "failed")})

    failed = [value for value in values.values() if status_of(value) == "failed"]
    causes = {(row["function"], row["cause"]): row for row in view.causes()}
    assert {key: row["count"] for key, row in causes.items()} == Counter(
        (value["objective"], value.get("cause", "dependency failed")) for value in failed
    )

    for _ in range(40):
        cause = rng.choice([None, None, None, *causes])
        name, build = rng.choice([None, "charge", "mail"]), rng.choice([None, None, "41"])
        customer, order = rng.choice([None, "c1", "42"]), rng.choice([None, None, "1"])
        since = rng.choice([None, clock.now - 30])
        wanted = rng.sample(["running", "waiting", "failed", "done", "cancelled", "retried"], rng.choice([0, 0, 1, 3]))
        where = {field: text for field, text in {"customer": customer, "order.id": order}.items() if text}
        cause_id = cause and causes[cause]["id"]
        selector = Selector(name=name, where=where, build=build, since=since, cause=cause_id, statuses=wanted)
        matches = [
            value
            for value in values.values()
            if name in (None, value["objective"])
            and customer in (None, str(inputs[value["id"]].get("customer")))
            and order in (None, str(inputs[value["id"]].get("order", {}).get("id")))
            and build in (None, value.get("places", [[None] * 3])[-1][2])
            and value["history"][-1][0] >= (since or 0)
            and status_of(value) in (wanted or [status_of(value)])
            and (
                not cause
                or (value in failed and cause == (value["objective"], value.get("cause", "dependency failed")))
            )
        ]
        assert sorted(task.id for task in view.select(selector)) == sorted(each["id"] for each in matches), selector
        assert view.count(selector) == Counter(map(status_of, matches)), selector


@pytest.mark.soak_except("memory-0", "sqlite-1")
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 40))])
def test_counts_and_searches_equal_a_reading_of_all_tasks(store, seed, monkeypatch):
    rng, clock = random.Random(seed), Clock()
    live(store, clock, rng, 300, monkeypatch)
    check_against_all_tasks(store, clock, rng)


def submit(tasks, name, count, start=0, **fields):
    tasks.submit_many(
        Task(f"{name}{number}", name, {"customer": f"c{number % 2}"}, required_capabilities=[name], **fields)
        for number in range(start, start + count)
    )


@pytest.mark.soak_except("memory-constraints0")
@pytest.mark.parametrize(
    "constraints",
    [
        {},
        pytest.param({"index": ["customer"]}, marks=pytest.mark.soak),
        pytest.param({"limits": [{"running": 1}]}, marks=pytest.mark.soak),
    ],
)
def test_a_search_finds_each_task_once_while_they_all_move(store, constraints):
    tasks, found = TaskManager(store), []
    submit(tasks, "export", 900, constraints=constraints)
    for task in StoreView(store).select(Selector(where={"customer": "c1"})):
        found.append(task.id)
        if len(found) % 100 == 1:
            for number in range(len(found) // 100, 900, 7):
                tasks.cancel_task(f"export{number}")
            submit(tasks, "export", 2, start=1000 + len(found), constraints=constraints)
    assert sorted(found) == sorted(f"export{number}" for number in range(1, 900, 2))


def test_only_functions_that_have_the_input_without_an_index_are_scanned(store):
    tasks = TaskManager(store)
    submit(tasks, "charge", 4, constraints={"index": ["customer"]})
    submit(tasks, "charge", 2, start=4)
    submit(tasks, "export", 3)
    tasks.submit(Task("m", "mail", {"to": "c1"}, required_capabilities=["mail"]))
    assert StoreView(store).scanned(Selector(where={"customer": "c1"})) == {"export": 3, "charge": 2}


def test_the_age_counts_only_the_time_in_which_a_task_could_have_run(store):
    clock = Clock()
    tasks = TaskManager(store, clock=clock)

    def after(seconds):
        clock.now += seconds
        return [(row["ready"], row["limited"], row["oldest_sec"]) for row in StoreView(store, clock=clock).functions()]

    submit(tasks, "export", 1, constraints={"delay_sec": 100})
    assert after(60) == [(0, 0, 0)]
    assert after(50) == [(1, 0, 10)]
    tasks.sync()  # as a worker does
    submit(tasks, "export", 1, start=1, priority=5)
    assert after(5) == [(2, 0, 15)]
    Control(name="export", at=clock.now, until=clock.now + 1000).save(store)
    assert after(900) == [(0, 2, 0)]
    assert after(107) == [(2, 0, 7)]


def test_rates_and_percentiles_count_tasks_that_retention_has_deleted(tmp_path):
    clock = Clock()
    with SQLiteStore(tmp_path / "s.db", "process") as store:
        tasks, figures = TaskManager(store, clock=clock), Figures(store, clock)
        submit(tasks, "export", 100)
        figures.keep()
        submit(tasks, "export", 6, start=100)
        for number in range(30):
            tasks.claim("agent", f"export{number}")
            clock.now += 16 if number < 2 else 1
            tasks.report("agent", f"export{number}", None) if number else tasks.fail_task("export0", "no")
        tasks.forget_ended(0)
        (row,) = StoreView(store, clock=clock).functions()
        assert (row["in_per_sec"], row["out_per_sec"], row["clears_sec"]) == pytest.approx((0.1, 0.5, 190))
        assert (row["run_p50_sec"], row["run_p95_sec"], row["wait_p95_sec"]) == (1, 1, 60)
        clock.now += 240
        figures.keep()
        clock.now += 1
        assert StoreView(store, clock=clock).chart("export") == [
            {"at": clock.now - 1, "in_per_sec": 0.02, "out_per_sec": 0.1, "failed_per_sec": 1 / 300}
            | {"ready": 76, "limited": 0}
        ]


def test_the_reading_of_a_minute_does_not_read_the_agents_of_other_processes(tmp_path, monkeypatch):
    with SQLiteStore(tmp_path / "s.db", "process") as store:
        submit(TaskManager(store), "export", 1)
        monkeypatch.setattr("converge.network.nodes.NodeDirectory.nodes", pytest.fail)
        Figures(store).keep()
        assert [[*store.get(key)["functions"]] for key in store.list("figures:")] == [["export"]]
