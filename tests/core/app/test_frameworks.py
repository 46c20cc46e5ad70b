"""`app.add` finds the plugin for an object of another framework, and gives its tasks their options."""

import asyncio
import re
import sys
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest
from attrs import frozen

from converge.app import App, TaskFailed, Worker
from converge.core.decisions import Vote
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import TaskSubmitter
from converge.plugins import default_manager
from converge.testing.simulation import run_in_virtual_time


class Parrot:
    name = "parrot"

    def say(self, text):
        return text


class LoudParrot(Parrot):
    def say(self, text):
        return text.upper()

    def __call__(self, text):
        return self.say(text)


@frozen
class ParrotOptions:
    agent: object
    suffix: str = ""


class ParrotWorker(Worker):
    converge_wraps = f"{__name__}.Parrot"
    converge_options = ParrotOptions

    @classmethod
    def from_options(cls, options, *, identity):
        made = cls(identity)
        made.options = options
        return made

    async def work(self, task):
        return self.options.agent.say(task.objective) + self.options.suffix


@pytest.fixture
def app(monkeypatch):
    monkeypatch.setenv("CONVERGE_DISABLE_PLUGINS", "agent:a2a,agent:acp,agent:langgraph,agent:pydantic-ai")  # slow
    with default_manager().override("agent", "a-parrot", ParrotWorker):
        yield App(MemoryStore())


@pytest.mark.parametrize(("parrot", "said"), [(Parrot(), "hello!"), (LoudParrot(), "HELLO!")])
def test_the_plugin_that_wraps_a_class_of_the_object_runs_it(app, parrot, said):
    assert app.run(app.add("bird", parrot, suffix="!").submit("hello")) == said


def test_an_object_that_no_plugin_wraps_is_refused_at_once(app):
    with pytest.raises(TypeError, match=r"bird: no installed agent plugin wraps an object of the class builtins\.dict"):
        app.add("bird", {})
    assert not app.agents


@pytest.mark.parametrize("kind", [Worker, partial(Worker), lambda identity: Worker(identity), "llm"])
def test_no_plugin_is_imported_for_a_class_a_function_or_a_name(app, monkeypatch, kind):
    asked = []
    monkeypatch.setattr(default_manager(), "find", lambda *name: asked.append(name))
    app.add("bird", kind)
    assert not asked


class Stutterer(Parrot):
    """Fails until it has been asked three times."""

    def __init__(self):
        self.calls = 0

    def say(self, text):
        self.calls += 1
        if self.calls < 3:
            raise RuntimeError("not yet")
        return text


class Sleeper(Worker):
    async def work(self, task):
        await asyncio.Event().wait()


def run(app, main):
    async def with_workers():
        assert not app.tasks.blocking  # opened here, so that no real thread writes the first task
        async with app.workers(), asyncio.timeout(100):
            await main()

    run_in_virtual_time(with_workers())


DEFAULTS = {"retries": 2, "timeout": timedelta(seconds=30), "budget": {"requests": 5}}


def test_retries_and_timeouts_mean_what_they_do_for_a_function(app):
    bird = app.add("bird", Stutterer(), **DEFAULTS)
    function = app.task(name="function", **DEFAULTS)(lambda: None)
    slow = app.add("slow", Sleeper).options(timeout=0.5)

    async def main():
        said, called = bird.submit("hello"), function.submit()
        assert (await said, await called) == ("hello", None)
        assert app.tasks.get_task(said.id).constraints == app.tasks.get_task(called.id).constraints
        with pytest.raises(TaskFailed, match=r"timed out after 0\.5 s"):
            await slow.ask("sleep")

    run(app, main)


@pytest.mark.parametrize("is_running", [True, False])
def test_a_task_that_is_submitted_by_name_gets_the_defaults(app, is_running):
    bird = app.add("bird", Stutterer(), **DEFAULTS)
    submit = partial(TaskSubmitter(app.tasks).submit, "bird", {}, objective="hello")
    early = None if is_running else submit()

    async def main():
        task_id = early or submit()
        assert await bird.handle(task_id) == "hello"
        assert app.tasks.get_task(task_id).budgets() == {task_id: {"requests": 5}}
        assert app.tasks.get_task(task_id).constraints["timeout_sec"] == 30

    run(app, main)


def test_a_pools_question_gets_the_defaults(app, monkeypatch):
    class Voter(Stutterer):
        def say(self, text):
            return super().say("yes")

    monkeypatch.setattr(ParrotWorker, "answers_by_task", (Vote,))
    board = app.pool("board", governance="democratic")
    board.add(app.add("bird", voter := Voter(), **DEFAULTS))

    async def main():
        assert await board.vote("Ship?", ["yes", "no"]) == "yes"
        assert voter.calls == 3

    run(app, main)


def test_options_replace_the_defaults_even_with_none(app):
    parrot = Stutterer()
    bird = app.add("bird", parrot, **DEFAULTS).returning(str).options(retries=0, timeout=None, budget=None)

    async def main():
        with pytest.raises(TaskFailed, match="not yet"):
            await (said := bird.submit("hello"))
        task = app.tasks.get_task(said.id)
        assert (parrot.calls, task.budgets(), task.constraints["timeout_sec"]) == (1, {}, None)

    run(app, main)


@pytest.mark.parametrize("option", [{"retries": -1}, {"retries": True}, {"timeout": 0}, {"budget": {"calls": 1}}])
def test_a_bad_option_is_refused_as_for_a_function(app, option):
    with pytest.raises(ValueError, match=next(iter(option))) as of_function:
        app.task(name="bird", **option)(lambda: None)
    for give in (partial(app.add, "bird", Parrot()), app.add("bird", Sleeper).options):
        with pytest.raises(ValueError, match=re.escape(str(of_function.value))):
            give(**option)


def test_a_class_keeps_its_own_arguments(app):
    class Patient(Worker):
        def __init__(self, identity, **options):
            super().__init__(identity)
            self.options = options

        async def work(self, task):
            return [self.options, sorted(task.constraints)]

    patient = app.add("patient", Patient, retries="many", hidden=128)
    assert app.run(patient.submit("")) == [{"retries": "many", "hidden": 128}, ["claim_ttl_sec"]]


def test_a_plugin_may_name_the_class_by_its_public_path(app, monkeypatch):
    monkeypatch.setitem(sys.modules, "birds", SimpleNamespace(Bird=Parrot))
    monkeypatch.setattr(ParrotWorker, "converge_wraps", "birds.Bird")
    assert app.run(app.add("bird", Parrot()).submit("hello")) == "hello"
