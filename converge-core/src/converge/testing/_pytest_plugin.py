"""The fixture `converge_sandbox`. pytest loads this module for every project, so it imports the rest on first use."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from converge.testing._sandbox import Sandbox

_NAME = "converge_sandbox"
_ASYNC_TEST = pytest.StashKey[Any]()


@pytest.fixture
def converge_sandbox(request: pytest.FixtureRequest) -> Iterator[Sandbox]:
    """Give every App an empty store in memory, and run the test in virtual time.

    `converge_sandbox.crash_at_every_step(scenario)` runs `scenario` once for each point where a task can crash.
    """
    from converge.testing._sandbox import Sandbox

    if _NAME not in request.node.fixturenames:
        pytest.fail(f"{_NAME} has to be known before the test starts; make it an argument of the test or a fixture")
    sandbox = Sandbox()
    with sandbox._own_stores():
        yield sandbox


@pytest.hookimpl(tryfirst=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[object], request: pytest.FixtureRequest) -> None:
    """Set the sandbox up first, so that no other fixture of the test writes to the real store."""
    is_wanted = fixturedef.scope == "function" and _NAME in getattr(request.node, "fixturenames", ())
    if is_wanted and fixturedef.argname != _NAME:
        request.getfixturevalue(_NAME)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    """Keep virtual time to the test itself: async fixtures have a real event loop, which needs the real clock."""
    if not isinstance(item, pytest.Function) or _NAME not in item.fixturenames:
        return (yield)
    if inspect.iscoroutinefunction(item.obj):
        item.stash[_ASYNC_TEST] = item.obj  # pytest-asyncio is about to wrap it
    sandbox: Any = item.funcargs[_NAME]
    with sandbox._virtual_time():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    """Run an async test on the loop of its sandbox, whichever plugin would have run it."""
    if (test := pyfuncitem.stash.get(_ASYNC_TEST, None)) is None:
        return (yield)
    sandbox: Any = pyfuncitem.funcargs[_NAME]
    given, pyfuncitem.obj = pyfuncitem.obj, lambda **arguments: sandbox._run(test(**arguments))
    try:
        return (yield)
    finally:
        pyfuncitem.obj = given
