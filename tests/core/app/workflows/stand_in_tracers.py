"""Tracers that wrap asyncio in the ways of the real ones, and only pass each call on. `make frameworks` has those."""

import asyncio
import sysconfig
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

SOURCE = """
import asyncio

class AsyncioInstrumentor:  # 0.7 has named branches after this
    async def trace_coroutine(self, coro):
        return await coro

def wrap(item):
    return AsyncioInstrumentor().trace_coroutine(item) if asyncio.iscoroutine(item) else item

def wrapping_arguments(function):
    def call(*args, **options):
        args = ([*map(wrap, arg)] if isinstance(arg, list) else wrap(arg) for arg in args)
        return function(*args, **options)
    return call

def keeping_names(create_task):
    def call(loop, coro, **options):
        async def in_context():
            return await coro
        wrapper = in_context()
        if hasattr(coro, "__name__"):
            wrapper.__name__, wrapper.__qualname__ = coro.__name__, coro.__qualname__
        return create_task(loop, wrapper, **options)
    return call

def forget(task):
    pass

def adding_a_callback(create_task):
    def call(*args, **options):
        task = create_task(*args, **options)
        task.add_done_callback(forget)
        return task
    return call
"""
FUNCTIONS = [(asyncio, name) for name in ("create_task", "ensure_future", "gather", "wait", "wait_for", "as_completed")]
LOOP = [(asyncio.BaseEventLoop, "create_task")]
TRACERS = {  # by package: its wrapper, and what that replaces
    "ddtrace": ("keeping_names", LOOP),
    "newrelic": ("adding_a_callback", LOOP),
    "opentelemetry": ("wrapping_arguments", [*FUNCTIONS, (asyncio.TaskGroup, "create_task")]),
}


def install(package, source, folder=None):
    """Run `source` as a module of `package`, and return its variables. Without a `folder`, it counts as installed."""
    file = Path(folder or sysconfig.get_path("purelib"), f"{package}_stand_in.py")
    if folder is not None:
        file.write_text(source)
    module = {"__name__": f"{package}.stand_in"}
    exec(compile(source, str(file), "exec"), module)
    return module


@contextmanager
def tracing(package, folder=None):
    """Wrap asyncio as `package` does, if it is not None. With `folder`, the tracer is not in `site-packages`."""
    with ExitStack() as stack:
        if package is not None:
            module = install(package, SOURCE, folder)
            wrapper, targets = TRACERS[package]
            for owner, name in targets:
                stack.enter_context(patch.object(owner, name, module[wrapper](getattr(owner, name))))
        yield
