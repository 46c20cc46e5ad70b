"""`app.add` finds the plugin for an object of another framework."""

from functools import partial

import pytest
from attrs import frozen

from converge.app import App, Worker
from converge.extensions.storage.memory import MemoryStore
from converge.plugins import default_manager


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
