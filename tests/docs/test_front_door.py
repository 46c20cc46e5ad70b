"""`help()` on what a user meets first lists each option, and shows an example that runs."""

import inspect
import re
import runpy
from typing import Unpack, get_args, get_origin

import pytest

from converge.app import AgentFunction, App, AppAgent, Handle, TaskFunction
from converge.app._agent_kinds.class_agent import _ENTRY_KEYS
from converge.app._options import ATTEMPT_OPTIONS
from converge.extensions.llm import LLMAgent

DECORATORS = [App.task, App.workflow, App.every, App.step, App.agent]
HOOKS = [App.on_process_start, App.around_task, App.on_need]
CALLS = [TaskFunction.submit, TaskFunction.submit_many, AppAgent.submit]
OPTIONS = [TaskFunction.options, AppAgent.options, AgentFunction.options]
OF_HANDLE = [method for name, method in inspect.getmembers(Handle, inspect.isfunction) if not name.startswith("_")]

pytestmark = pytest.mark.parametrize(
    "subject",
    [App, App.add, *DECORATORS, *HOOKS, *CALLS, *OPTIONS, *OF_HANDLE, LLMAgent],
    ids=lambda subject: subject.__qualname__,
)


def listed_options(subject):
    """The names that begin the items of a docstring's lists, as in "- `a`, `b`: …"."""
    heads = re.findall(r"(?m)^- (.*?): ", inspect.getdoc(subject))
    return re.findall(r"`(\w+)`", " ".join(heads))


def accepted_options(subject):
    names = []
    for parameter in inspect.signature(subject).parameters.values():
        if get_origin(parameter.annotation) is Unpack:
            [options] = get_args(parameter.annotation)
            names += options.__annotations__
        elif parameter.name not in ("self", "function"):
            names.append(parameter.name)
    if subject is App.add:  # it takes these out of its `kwargs`
        names += [*_ENTRY_KEYS, *ATTEMPT_OPTIONS]
    return names


def example_of(subject):
    [example] = re.findall(r"(?ms)^```python\n(.*?)^```", inspect.getdoc(subject))
    return example


def test_the_docstring_lists_each_option_once(subject):
    assert sorted(listed_options(subject)) == sorted(accepted_options(subject))


def test_the_example_runs(subject, tmp_path):
    if subject is App.on_need:
        (tmp_path / "converge.toml").write_text("alerts = { interval_sec = 0.1, settle_sec = 0 }")
    example = example_of(subject)
    assert subject.__name__ in example
    assert "assert " in example.partition("async def main():")[2]
    before = "" if inspect.isclass(subject) else example_of(App)
    program = tmp_path / "example.py"
    program.write_text(f"{before}\n{example}\napp.run(main())\n")
    runpy.run_path(str(program))
