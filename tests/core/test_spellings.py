"""An option or a method that is spelt as elsewhere gets a hint."""

import copy
import inspect
import pickle
import typing
from unittest import mock

import pytest

from converge.app import App, Handle, tool

pytestmark = pytest.mark.quick


async def add(a: int, b: int) -> int:
    return a + b


@pytest.mark.parametrize(
    ("decorator", "option", "meant"),
    [
        ("tool", "timeout", "timeout_sec"),
        ("tool", "needs_approval", "approval"),
        ("step", "timeout_sec", "timeout"),
        ("step", "max_retries", "retries"),
        ("agent", "timeout_sec", "timeout"),
        ("task", "timeout_sec", "timeout"),
        ("task", "time_limit", "timeout"),
        ("workflow", "soft_time_limit", "timeout"),
    ],
)
def test_a_decorator_names_the_option_that_was_meant(decorator, option, meant):
    decorate = tool if decorator == "tool" else getattr(App("memory"), decorator)
    with pytest.raises(TypeError, match=f"'{option}'. Did you mean '{meant}'"):
        decorate(**{option: 5})(add)


def test_a_decorator_lists_its_options_if_none_is_close():
    with pytest.raises(TypeError, match=r"App.agent\(\) got an unexpected keyword argument 'x'. There are timeout.$"):
        App("memory").agent(x=1)


def test_a_countdown_is_a_delay():
    with pytest.raises(TypeError, match="Did you mean 'delay'"):
        App("memory").task(add).options(countdown=5)


@pytest.mark.parametrize("method", ["delay", "apply_async", "enqueue", "defer", "defer_async", "send"])
def test_a_task_function_points_to_submit(method):
    function = App("memory").task(add)
    with pytest.raises(AttributeError, match=rf"has no attribute '{method}'. Use submit\(…\)"):
        getattr(function, method)
    assert not hasattr(function, method)
    assert method not in dir(function)


@pytest.mark.parametrize(("method", "meant"), [("get", "result"), ("revoke", "cancel")])
def test_a_handle_points_to_its_own_method(method, meant):
    with pytest.raises(AttributeError, match=rf"has no attribute '{method}'. Use {meant}\(\)"):
        getattr(Handle.__new__(Handle), method)


def test_other_missing_attributes_keep_the_error_of_python():
    with pytest.raises(AttributeError, match=r"^'TaskFunction' object has no attribute 'colour'$"):
        _ = App("memory").task(add).colour
    with pytest.raises(AttributeError, match="has no attribute '_task'"):
        _ = Handle.__new__(Handle).id


def test_a_task_function_can_be_copied_pickled_and_mocked(monkeypatch):
    function = App("memory").task(add)
    monkeypatch.setitem(globals(), "add", function)
    assert copy.copy(function) is copy.deepcopy(function) is pickle.loads(pickle.dumps(function)) is function

    stand_in = mock.create_autospec(function)
    assert hasattr(stand_in, "submit")
    assert not hasattr(stand_in, "delay")
    with mock.patch.object(function, "delay", function.submit, create=True):  # as a program that comes from Celery may
        assert function.delay == function.submit
    assert not hasattr(function, "delay")


def test_a_handle_can_be_copied_and_mocked():
    app = App("memory")
    handle = app.task(add).submit(1, 2)
    assert app.run(copy.copy(handle)) == 3
    assert not hasattr(mock.create_autospec(Handle, instance=True), "get")


@pytest.mark.parametrize("decorator", [tool, App.step, App.agent])
def test_a_decorator_with_hints_keeps_its_signature(decorator):
    assert not {"args", "kwargs"} & {*inspect.signature(decorator).parameters}
    assert typing.get_overloads(decorator)
