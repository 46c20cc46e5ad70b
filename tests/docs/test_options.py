"""The table of options in docs/reference/workers.md has those of the code, with their defaults."""

import ast
import inspect
import re

import pytest

from converge._features.durable.api.steps import Step
from converge.app import App
from converge.app._agents import AppAgent
from converge.app._functions import TaskFunction, TaskOptions
from converge.app._options import AgentOptions, CallOptions
from tests.docs.reader import ROOT

SECTION = (ROOT / "docs/reference/workers.md").read_text().partition("\n## Options\n")[2].partition("\n## ")[0]
ROWS = re.findall(r"(?m)^\| `(\w+)` \| (.*?) \| (.*?) \|", SECTION)
PLACES = {
    "@app.task": App.task,
    "@app.step": App.step,
    "task.options": TaskFunction.options,
    "step.options": Step.options,
    "agent.options": AppAgent.options,
}
UNPACKED = {f"Unpack[{each.__name__}]": each for each in (TaskOptions, CallOptions, AgentOptions)}


def keywords_of(function):
    names = set()
    for parameter in inspect.signature(function).parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY:
            names.add(parameter.name)
        elif parameter.kind is parameter.VAR_KEYWORD:
            names |= UNPACKED[parameter.annotation].__annotations__.keys()
    return names


@pytest.mark.parametrize("place", PLACES)
def test_the_table_has_exactly_the_options_of(place):
    assert {name for name, places, _ in ROWS if f"`{place}`" in places} == keywords_of(PLACES[place])


@pytest.mark.parametrize(("place", "function"), [("@app.task", TaskFunction), ("@app.step", App.step)])
def test_a_default_that_is_shown_as_code_is_that_of_the_signature(place, function):
    parameters = inspect.signature(function).parameters
    shown = {name: default for name, places, default in ROWS if f"`{place}`" in places and default.startswith("`")}
    assert shown
    assert {name: ast.literal_eval(default.strip("`")) for name, default in shown.items()} == {
        name: parameters[name].default for name in shown
    }
