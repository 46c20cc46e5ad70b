"""What another distribution's feature gets from a run, and how its mistakes are told."""

import asyncio
import time
from contextlib import ExitStack, asynccontextmanager
from typing import TypedDict

import pytest
from attrs import frozen

from converge.app import App
from converge.application.application import Application, check
from converge.application.config import load_config
from converge.coordination.retention import Retention, Sweeper
from converge.coordination.task_manager import TaskManager
from converge.core.agent import Agent
from converge.core.task import Task
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import repair_records, unreadable_records
from converge.plugins import Feature, PluginBroken, PluginError, PluginManager, RecordKind, default_manager
from converge.plugins._features import load_features
from converge.runtime.errors import ConfigError
from tests.core.runtime.conftest import until

pytestmark = pytest.mark.quick

DAY = 86_400
AGENT = '[[agents]]\nuse = "noting"\n'


class Page(TypedDict):
    task: str
    closed_at: float | None
    expires_at: float


@frozen
class Options:
    size: int = 1


PAGES = RecordKind("notes.page:", Page, ended_at="closed_at", deadline="expires_at", keep_sec=DAY, task_id="task")


@pytest.fixture
def events():
    return []


@pytest.fixture
def install(events):
    """Installs the feature `notes`. By default its service, like the agent `noting`, adds to `events`."""

    class Noting(Agent):
        def on_start(self):
            events.append("agent starts")

        def on_stop(self):
            events.append("agent stops")

    @asynccontextmanager
    async def serve(run, options):
        events.append(options)
        run.every(3600, lambda: events.append("job"))
        yield
        events.append("service ends")

    with ExitStack() as stack:
        stack.enter_context(default_manager().override("agent", "noting", Noting))

        def install(**parts):
            feature = Feature(**{"records": [PAGES], "service": serve, "options": Options} | parts)
            stack.enter_context(default_manager().override("feature", "notes", feature))

        yield install


@pytest.fixture
def config(tmp_path):
    def load(text, *settings):
        (tmp_path / "converge.toml").write_text(f"{text}\n{AGENT}")
        return load_config(tmp_path / "converge.toml", settings, {})

    return load


async def run_until(config, condition):
    stop = asyncio.Event()
    running = asyncio.create_task(Application(config).run(stop=stop))
    await until(lambda: condition() or running.done())
    stop.set()
    await running


def page(*, closed_at=None, expires_at=0.0, task="t"):
    return {"task": task, "closed_at": closed_at, "expires_at": expires_at}


async def test_a_service_gets_its_table_and_encloses_the_agents(install, config, events):
    install()
    await run_until(config("[notes]\nsize = 2", "notes.size=3"), lambda: "job" in events)
    assert events == [Options(3), "agent starts", "job", "agent stops", "service ends"]


@pytest.mark.parametrize(("options", "first"), [(Options, "agent starts"), (None, None)])
async def test_without_its_table_only_a_service_without_options_runs(install, config, events, options, first):
    install(options=options)
    await run_until(config(""), lambda: "agent starts" in events)
    assert events[0] == first


async def test_the_workers_of_an_app_run_the_service(install, events, tmp_path):
    install()
    (tmp_path / "converge.toml").write_text("[notes]\nsize = 4")
    scope = {"__file__": str(tmp_path / "shop.py"), "App": App}
    exec("app = App()", scope)
    async with scope["app"].workers():
        await until(lambda: "job" in events)
    assert events == [Options(4), "job", "service ends"]


def test_the_table_of_a_feature_applies_to_a_program_beside_it(install, tmp_path):
    install()
    (tmp_path / "converge.toml").write_text("[notes]\nsize = 4")
    assert load_config(tmp_path / "shop.py").features == {"notes": {"size": 4}}


def test_a_table_that_an_agent_has_as_its_options_stays_with_that_agent(install, config):
    install()
    loaded = config('[notes]\nx = 1\n[[agents]]\nuse = "other"\noptions = "notes"')
    assert (loaded.features, loaded.agents[0].options) == ({}, {"x": 1})


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("[notes]\nsise = 2", r"converge.toml \[notes\] sise: is not an option.*Did you mean 'size'"),
        ("notes = 2", r"\[notes\]: it must be a table"),
        ("[polls]", r"\[polls\]: unknown table"),
        ("[retention]\nnotes_pages_sec = 1", "Did you mean 'notes_page_sec'"),
        ("[retention]\nnotes_page_sec = -1", "give seconds from 0 up"),
        ('[plugins]\ndisabled = ["feature:polls"]', "is built in, and cannot be disabled"),
    ],
)
def test_a_setting_that_would_not_apply_is_refused(install, config, text, error):
    install()
    with pytest.raises((ConfigError, PluginError), match=error):
        check(config(text))


def test_disabling_the_drivers_of_core_leaves_its_features():
    plugins = PluginManager()
    plugins.disable(["converge-core"], source="a test")
    assert "polls" in load_features(plugins)


async def test_a_service_that_cannot_start_ends_the_run_before_its_agents(install, config, events):
    def serve(run, options):
        raise OSError("the port is taken")

    install(service=serve)
    with pytest.raises(OSError, match="the port is taken") as caught:
        await Application(config("[notes]")).run()
    assert (caught.value.__notes__, events) == (["while starting the service of the feature 'notes'"], [])


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_job_that_fails_is_logged_and_called_again(install, config, caplog, is_async):
    def fail():
        raise OSError("the store is down")

    async def fail_async():
        fail()

    @asynccontextmanager
    async def serve(run, options):
        run.every(0.001, fail_async if is_async else fail)
        yield

    install(service=serve)
    await run_until(config("[notes]"), lambda: "feature notes failed (2 in a row)" in caplog.text)
    assert "OSError: the store is down" in caplog.text


def sweep(store, retention=None):
    Sweeper(store, retention).step()
    store.delete("retention:turn")
    return {key.partition(":")[2] for key in store.list("notes.page:")}


def test_retention_counts_from_the_end_or_else_from_the_deadline(install, config):
    install()
    store, now = MemoryStore(), time.time()
    store.put("notes.page:closed", page(closed_at=now - 2 * DAY, expires_at=now + DAY))
    store.put("notes.page:expired", page(expires_at=now - 2 * DAY))
    store.put("notes.page:recent", page(closed_at=now - DAY / 2))
    store.put("notes.page:open", page(expires_at=now + DAY))
    assert sweep(store) == {"recent", "open"}
    assert sweep(store, config("[retention]\nnotes_page_sec = 60").retention) == {"open"}


def test_a_configured_time_holds_for_all_processes_until_it_is_taken_out(install, config):
    install()
    store = MemoryStore()
    store.put("notes.page:old", page(closed_at=time.time() - 2 * DAY))
    assert sweep(store, config("[retention]\nnotes_page_sec = inf").retention) == {"old"}
    assert sweep(store) == {"old"}
    assert sweep(store, Retention()) == set()


def test_a_time_that_is_no_number_is_reported_once(install, caplog):
    install(records=[RecordKind("notes.page:", ended_at="closed_at")])
    store = MemoryStore()
    store.put_many({f"notes.page:{name}": page(closed_at="2020-01-01") for name in "ab"})
    Sweeper(store).step()
    assert caplog.messages == ["retention keeps notes.page:a, whose end is '2020-01-01'; store it as Unix seconds"]


def test_a_check_moves_aside_only_the_records_that_do_not_fit(install):
    install()
    store = MemoryStore()
    store.put_many({"notes.page:good": page() | {"later": 1}, "notes.page:bad": {"task": "t"}, "notes:own": 1})
    assert [problem.key for problem in repair_records(store)] == ["notes.page:bad"]
    assert [*unreadable_records(store)] == []
    assert store.list("notes") == ["notes.page:good", "notes:own"]


def test_forget_deletes_the_records_of_a_task_and_of_its_subtasks(install):
    install()
    store = MemoryStore()
    tasks = TaskManager(store)
    tasks.submit_many([Task("parent"), Task("child", constraints={"parent": ["parent", None]}), Task("other")])
    tasks.cancel_task("child")
    tasks.cancel_task("parent")
    store.put_many({f"notes.page:{name}": page(task=name) for name in ("parent", "child", "other")})
    tasks.forget_work(["parent"])
    assert store.list("notes.") == ["notes.page:other"]


@pytest.mark.parametrize(("by_retention", "left"), [(False, ["open"]), (True, ["ended", "open"])])
def test_forgetting_old_tasks_by_hand_deletes_their_records(install, by_retention, left):
    install()
    store = MemoryStore()
    tasks = TaskManager(store)
    tasks.submit_many([Task("ended"), Task("open")])
    tasks.cancel_task("ended")
    store.put_many({f"notes.page:{name}": page(task=name, closed_at=time.time()) for name in ("ended", "open")})
    if by_retention:
        sweeper = Sweeper(store, Retention(cancelled_tasks_sec=0))
        while sweeper.step():
            pass
    else:
        tasks.forget_ended(0)
    assert (tasks.get_task("ended"), store.list("notes.")) == (None, [f"notes.page:{name}" for name in left])


def test_a_check_says_that_a_new_field_needs_a_default(install):
    install()
    store = MemoryStore()
    store.put("notes.page:old", {"task": "t", "closed_at": None})
    (problem,) = unreadable_records(store)
    assert "`expires_at` (if it is new in Page, give it a default, and do not repair)" in str(problem)


async def test_a_service_knows_its_process_and_the_folder_of_its_config(install, config, events, tmp_path):
    @asynccontextmanager
    async def serve(run, options):
        events.append((run.process, run.config_folder))
        yield

    install(service=serve)
    await run_until(config("[notes]"), lambda: events)
    assert events[0] == (0, tmp_path)


@pytest.mark.parametrize(
    ("kind", "error"),
    [
        (RecordKind("task:"), 'must start with its name and a dot; write "notes.task:"'),
        (RecordKind("notes.page:", ended_at="at", retention="ballots_sec"), "are named notes_…_sec"),
    ],
)
def test_a_feature_cannot_take_the_names_of_others(install, kind, error):
    install(records=[kind])
    with pytest.raises(PluginBroken, match=error):
        [*unreadable_records(MemoryStore())]


async def forgot_the_decorator(run, options):
    yield


@pytest.mark.parametrize(
    ("make", "error"),
    [
        (lambda: RecordKind("notes.page"), "is not a prefix"),
        (lambda: RecordKind("notes.page:", Page, ended_at="closed"), "Page has no field 'closed'"),
        (lambda: RecordKind("notes.page:", keep_sec=5), "has keep_sec but no end"),
        (lambda: RecordKind("notes.page:", ended_at="at", keep_sec=-1), "give seconds from 0 up"),
        (lambda: Feature(service=forgot_the_decorator), "@asynccontextmanager"),
        (lambda: Feature(options=Options), "are for its service"),
    ],
)
def test_a_mistake_in_a_feature_is_refused_where_it_is_written(make, error):
    with pytest.raises((TypeError, ValueError), match=error):
        make()
