"""Workers start no task that a control forbids, and every other one, whatever limits the code has."""

import asyncio
import platform
import random
from collections import Counter

import pytest

from converge.app import App, Limit
from converge.coordination.controls import Control, read_controls
from converge.coordination.task_manager import TaskManager
from converge.core.capability import Capability
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView
from converge.network.nodes import AgentStatus, NodeDirectory, NodeRecord
from tests.core.coordination.test_figures import Clock

NAMES, TENANTS = ["export", "mail"], ["acme", "zeta", 7]
PLACES = [("web-1", "40"), ("web-2", "41")]


def workers(store, clock, monkeypatch, limits=()):
    """A manager for each place, whose agent has the name of the host."""
    managers = {}
    for host, build in PLACES:
        monkeypatch.setattr(platform, "node", lambda host=host: host)
        monkeypatch.setenv("CONVERGE_BUILD", build)
        managers[host] = TaskManager(store, clock=clock)
        rules = {"function_parameters": {"tenant": [["any", None], True]}} | ({"limits": limits} if limits else {})
        managers[host]._terms.add(host, [Capability(name, constraints=rules) for name in NAMES])
        agents = [AgentStatus(host, host, "Worker", NAMES)]
        NodeDirectory(store, clock).write(NodeRecord(host, host, 1, 0.0, "1", agents, ttl_sec=1e9, build=build))
    return managers


def start_all(managers):
    """Let the workers claim until nothing more starts, and return the host of each task that has."""
    started = {}
    for _ in range(4):
        for host, tasks in managers.items():
            for task in tasks.list_pending_tasks_for_agent(host, capabilities=NAMES):
                if tasks.claim(host, task.id):
                    started[task.id] = host
    return started


def random_control(rng, now):
    name, tenant = rng.choice(NAMES), ("tenant", str(rng.choice(TENANTS)))
    fields = [
        {"name": name},
        {"where": tenant},
        {"name": name, "where": tenant},
        {"host": "web-1"},
        {"build": "41", "name": name},
        {"name": name, "running": rng.choice([1, 6])},
        {"name": name, "running": rng.choice([1, 3]), "per": "tenant"},
        {"name": name, "running": rng.choice([1, 4]), "where": tenant},
    ]
    return Control(**rng.choice(fields), at=now, until=now + rng.choice([0, 25, 45]))


def may_start(task, place, running, controls, limits):
    """The oracle."""
    name, tenant = task
    own = [each for each in controls if each.name in (None, name) and each.where in (None, ("tenant", str(tenant)))]
    if any(each.kind == "pause" and each.host in (None, place[0]) and each.build in (None, place[1]) for each in own):
        return False
    most = {each.get("per"): each["running"] for each in limits}
    for each in sorted((each for each in own if each.kind == "limit"), key=lambda each: each.where is not None):
        most["tenant" if each.where else each.per] = each.running
    used = {None: sum(other == name for other, _ in running), "tenant": running.count(task)}
    return all(used[per] < number for per, number in most.items())


@pytest.mark.soak_except("8", "10")
@pytest.mark.parametrize("seed", [*range(12), *(pytest.param(n, marks=pytest.mark.soak) for n in range(12, 300))])
def test_exactly_the_tasks_that_all_controls_allow_start(seed, monkeypatch):
    rng, clock, store = random.Random(seed), Clock(), MemoryStore()
    limits = [[], [{"running": 4}], [{"running": 2, "per": "tenant"}]][seed % 3]
    managers = workers(store, clock, monkeypatch, limits)
    waiting, running, released = {}, {}, set()
    for step in range(14):
        clock.now += 10
        for number in range(rng.randrange(8)):
            name, tenant = waiting[f"{step}-{number}"] = rng.choice(NAMES), rng.choice(TENANTS)
            rules = {"claim_ttl_sec": 1e6} | ({"limits": limits} if limits and rng.random() < 0.7 else {})
            task = Task(f"{step}-{number}", name, {"tenant": tenant}, constraints=rules, required_capabilities=[name])
            TaskManager(store, clock=clock).submit(task)
        for task_id in [each for each in running if rng.random() < 0.5]:
            host, task = running.pop(task_id)
            if rng.random() < 0.3 and task_id not in released:  # a second release has a pause
                managers[host].release_task(host, task_id)
                released.add(task_id)
                waiting[task_id] = task
            else:
                managers[host].report(host, task_id, None)
        managers["web-1"].sync()  # which gives out slots under the old controls
        random_control(rng, clock.now).save(store)
        for tasks in managers.values():
            tasks.sync()
        active = [each for each in read_controls(store) if each.is_active(clock.now)]
        for task_id, host in start_all(managers).items():
            task, place = waiting.pop(task_id), (host, dict(PLACES)[host])
            assert may_start(task, place, [each for _, each in running.values()], active, limits), (task, active)
            running[task_id] = host, task
        held = [each for _, each in running.values()]
        left = [task for task in waiting.values() if any(may_start(task, it, held, active, limits) for it in PLACES)]
        assert left == [], active


def test_a_new_limit_counts_each_running_task_for_its_own_value_and_lets_it_run_again(monkeypatch):
    clock, store = Clock(), MemoryStore()
    managers = {"web-1": (tasks := workers(store, clock, monkeypatch)["web-1"])}

    def submit(*task_ids):
        tasks.submit_many(Task(each, inputs={"tenant": each[0]}, required_capabilities=["export"]) for each in task_ids)

    submit("a1")
    assert [*start_all(managers)] == ["a1"]
    Control(name="export", running=1, per="tenant").save(store)
    submit("a2", "b1")
    assert [*start_all(managers)] == ["b1"]
    tasks.cancel_task("a2")
    start_all(managers)
    tasks.release_task("web-1", "a1")
    assert [*start_all(managers)] == ["a1"]


def test_a_build_gets_its_share_and_all_that_no_other_build_may_do(tmp_path, monkeypatch):
    clock = Clock()
    with SQLiteStore(tmp_path / "s.db", "process") as store:
        managers = dict(reversed(workers(store, clock, monkeypatch).items()))  # the new build always comes first
        Control(build="41", share=0.1).save(store)

        def run(rounds):
            hosts = Counter()
            for _ in range(rounds):
                clock.now += 0.3
                managers["web-1"].submit_many(Task(required_capabilities=["export"]) for _ in range(10))
                hosts.update(start_all(managers).values())
            return hosts

        hosts = run(20)
        assert (hosts.total(), hosts["web-2"]) == (200, pytest.approx(20, abs=2))
        Control(build="40").save(store)
        assert run(2) == {"web-2": 20}


async def test_the_pause_of_a_value_holds_the_calls_that_leave_it_to_the_default(tmp_path):
    app, started = App(f"sqlite:{tmp_path}/s.db"), []

    @app.task
    async def export(region: str = "eu") -> None:
        started.append(region)

    Control(where=("region", "eu")).save(app.tasks.store)
    async with asyncio.timeout(20), app.workers():
        held = await export.submit().stored()
        for _ in range(2):
            await export.submit("us")
        assert started == ["us", "us"]
        Control(where=("region", "eu"), until=0).save(app.tasks.store)
        await held


async def test_a_running_app_follows_a_pause_its_end_and_a_limit(tmp_path):
    app, started = App(f"sqlite:{tmp_path}/s.db"), []

    @app.task(limits=[Limit(running=5, per="tenant")])
    async def export(tenant: str = "acme") -> None:
        started.append(tenant)

    @app.task
    async def mail() -> None:
        started.append("mail")

    store = app.tasks.store
    Control(name="mail", by="ops", reason="bank is down").save(store)
    Control(where=("tenant", "acme"), by="ops").save(store)
    async with asyncio.timeout(20), app.workers():
        letter, own = mail.submit(), export.submit()
        await export.submit("zeta")
        view = StoreView(store)
        assert [view.sentence(view.task(each.id)) for each in (letter, own)] == [
            "Paused by ops: bank is down.",
            "Paused where tenant=acme by ops.",
        ]
        assert started == ["zeta"]
        Control(name="mail", until=0).save(store)
        await letter
        Control(where=("tenant", "acme"), until=view.now + 0.3).save(store)
        await own
    assert started == ["zeta", "mail", "acme"]


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({}, "name a function"),
        ({"running": 2}, "needs a function"),
        ({"name": "a", "running": 0}, "at least 1"),
        ({"name": "a", "per": "tenant"}, "needs running"),
        ({"name": "a", "running": 1, "host": "web"}, "all hosts"),
        ({"where": ("tenant", "a"), "build": "1"}, "all hosts"),
        ({"where": "tenant=a"}, "a field and its value"),
        ({"share": 0.5}, "needs a build"),
        ({"build": "1", "share": 5}, "at most 100%"),
    ],
)
def test_a_control_that_could_not_be_applied_is_refused(fields, problem):
    with pytest.raises(ValueError, match=problem):
        Control(**fields)
