"""The pytest plugin that runs inside the exported tree of a release. It reads plan.json, and writes outcomes.jsonl."""

import json
import re
import sys
import traceback
from pathlib import Path
from types import ModuleType

import gone
import pytest
from hypothesis import settings

TREE = Path.cwd()
PLAN = json.loads((TREE / "plan.json").read_text("utf-8"))
settings.register_profile("releases", deadline=None, derandomize=True)  # chance and a busy machine are no difference
settings.load_profile("releases")


def pytest_collection_modifyitems(items):
    wanted = set(PLAN["tests"])

    def is_wanted(item):
        if item.get_closest_marker("soak") and not item.nodeid.startswith(tuple(PLAN["with_soak"])):
            return False
        return item.nodeid in wanted or re.match(r".*?::\w+", item.nodeid)[0].replace("::test_Test", "::Test") in wanted

    items[:] = filter(is_wanted, items)


def missing_private_name(error):
    """The name whose absence `error` reports, if the test itself asked for it and the release did not promise it."""
    frames = [Path(frame.filename) for frame in traceback.extract_tb(error.__traceback__)]
    frames = [frame for frame in frames if "importlib" not in str(frame)]
    if isinstance(error, AttributeError | ImportError) and frames[-1].name == "monkeypatch.py":
        return str(error)  # test_api.py notices if that was a public name
    if isinstance(error, TypeError) and "Placeholder" in str(error):
        return str(error)
    if not frames[-1].is_relative_to(TREE) and frames[-1].parent.name != "_deprecated":
        return None
    if isinstance(error, ImportError) and (error.name or "").startswith("converge"):
        return str(error)
    if isinstance(error, AttributeError) and error.name and error.obj is not None:
        owner = error.obj if isinstance(error.obj, type) else type(error.obj)
        was_removed = any(f"{each.__name__}.{error.name}" in PLAN["removed"] for each in owner.__mro__)
        is_private_class = owner.__module__.startswith("converge.") and owner.__name__ not in PLAN["public"]
        if error.name.startswith("_") or isinstance(error.obj, ModuleType) or was_removed or is_private_class:
            return str(error)
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc):
    marks = metafunc.definition.own_markers
    for index, mark in enumerate(marks):
        if mark.name == "parametrize" and isinstance(mark.args[-1], gone.Placeholder):
            marks[index] = pytest.mark.skip(f"needs a private name: {mark.args[-1]!r}").mark
            metafunc.function.pytestmark.append(marks[index])


def pytest_runtest_logstart():
    gone.used.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed:
        name = next(iter(gone.used), None) or (call.excinfo and missing_private_name(call.excinfo.value))
        if name:
            report.outcome = "skipped"
            report.longrepr = (str(item.path), 0, f"needs a private name: {name}")
    return report


class Recorder:
    def pytest_runtest_logreport(self, report):
        if report.when == "call" or not report.passed:
            outcome = "private" if report.skipped and "needs a private name" in str(report.longrepr) else report.outcome
            with (TREE / "outcomes.jsonl").open("a", encoding="utf-8") as file:
                file.write(json.dumps([report.nodeid, outcome, report.longreprtext]) + "\n")

    def pytest_collectreport(self, report):
        if report.failed:
            self.pytest_runtest_logreport(report)


def raises(*arguments, original=pytest.raises, **options):
    """`pytest.raises`, without `match` in the release's tests: wording is not promised, and the test should go on."""
    if Path(sys._getframe(1).f_code.co_filename).is_relative_to(TREE):
        options.pop("match", None)
    return original(*arguments, **options)


def pytest_configure(config):
    pytest.raises = raises
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())
