"""A workflow in a file of its own, so that a deploy can rewrite it, and the world that it acts on."""

import asyncio
import functools
import itertools
import os
import re
import sys
import time
from collections import Counter
from importlib.util import module_from_spec, spec_from_file_location
from textwrap import dedent, indent

import pytest

from converge.app import TaskFailed
from converge.core.tools import current_call
from converge.extensions.storage.memory import MemoryStore
from converge.testing.simulation import run_in_virtual_time
from tests.thorough import THOROUGH

MODULE = "deployed_shop"
_VERSIONS = itertools.count(1)  # of all tests: pytest may reuse a folder, and source is cached by path, time and size
HEAD = """\
import asyncio, contextlib, dataclasses, time
from asyncio import gather
import anyio, attrs, msgspec, pydantic
from converge.app import *
app = App(store)
"""
# A program gets those that it names, and does not define itself.
FUNCTIONS = {
    "pay": "@app.step",
    "ship": "@app.step",
    "mail": "@app.step",
    "child": "@app.task",
    "refund": "@app.step",
    "alert": "@app.step",
}
FUNCTION = "{decorator}\nasync def {name}(what: object = '') -> int:\n    return await world.do('{name}', what)\n"
END = 'await receive("go")\nreturn {name: value for name, value in locals().items() if len(name) == 1}\n'


def sample(items, step):
    """Return all items for `make soak`, and else every `step`-th."""
    return [*items][:: 1 if THOROUGH else step]


def cases(names, table, step=1):
    """Parametrize a test with a sample of the values of `table`, under its keys."""
    return pytest.mark.parametrize(names, sample(table.values(), step), ids=sample(table, step))


def virtual(test):
    @functools.wraps(test)
    def run(**fixtures):
        run_in_virtual_time(asyncio.wait_for(test(**fixtures), 100_000))

    return run


def program(text, *, is_new=False, options=""):
    """Return a module whose task `job` has the body `text`. Definitions may come first, above a line `---`.

    Lines that are marked with `-` are only in the old version, and those with `+` in the new one. Unless the body
    returns something, it waits for the event "go" and returns its variables of one letter.
    """
    kept, dropped = ("+", "-") if is_new else ("-", "+")
    text = re.sub(rf"(?m)^ *[{dropped}] .*\n?", "", text)
    text = dedent(re.sub(rf"(?m)^( *)[{kept}] ", r"\1  ", text))
    definitions, _, body = text.rpartition("---\n")
    body = body.strip("\n") + "\n" + ("" if re.search(r"(?m)^return", body) else END)
    functions = (
        FUNCTION.format(decorator=decorator, name=name)
        for name, decorator in FUNCTIONS.items()
        if (name == "pay" or re.search(rf"\b{name}\b", text)) and f"def {name}(" not in text
    )
    job = f"@app.workflow({options})\nasync def job(turn: int = 0):\n{indent(body, '    ')}"
    return "".join([HEAD, *functions, definitions, job])


class World:
    """Records the effects, as in "pay:a". Each returns its number, counting from 1."""

    def __init__(self):
        self.flag = True
        self.labels = []
        self.keys = []
        self.times = []
        self.failures = Counter()  # how often an effect still fails, by label
        self.seconds = {}  # that an effect takes, by label

    @property
    def effects(self):
        return " ".join(self.labels)

    def keys_of(self, label):
        return {key for each, key in zip(self.labels, self.keys, strict=True) if each == label}

    async def do(self, name, what="", *, has_key=True):
        self.labels.append(label := f"{name}:{what}".rstrip(":"))
        self.keys.append(current_call().once_key if has_key else None)
        self.times.append(time.time())
        number = len(self.labels)
        if label in self.seconds:
            await asyncio.sleep(self.seconds[label])
        if self.failures[label] > 0:
            self.failures[label] -= 1
            raise ConnectionRefusedError(label)
        return number


class Shop:
    """One store, the program that is deployed on it, and the latest task of its function `job`."""

    def __init__(self, folder):
        self.file = folder / f"{MODULE}.py"
        self.store = MemoryStore()
        self.world = World()
        self.module = None
        self.task_id = None

    @property
    def tasks(self):
        return self.module.app.tasks

    @property
    def handle(self):
        return self.module.job.handle(self.task_id)

    @property
    def state(self):
        return self.tasks.get_task(self.task_id).state.value

    def deploy(self, source):
        """Replace the file, and import it as a new process would."""
        self.file.write_text(source)
        os.utime(self.file, (version := next(_VERSIONS), version))  # two writes may share a tick of the clock
        self.module = sys.modules[MODULE] = module_from_spec(spec_from_file_location(MODULE, self.file))
        self.module.store, self.module.world = self.store, self.world
        exec(compile(source, self.file, "exec"), vars(self.module))  # an import would cache bytecode
        assert self.tasks.store is self.store  # opened here, so that no real thread does it

    def start(self, text, options="", **call_options):
        self.deploy(program(text, options=options))
        self.task_id = self.module.job.options(**call_options).submit().id

    async def work(self, seconds=1):
        """Run the workers for a while, and stop them as a deploy does."""
        async with self.module.app.workers():
            await asyncio.sleep(seconds)

    async def crash(self, seconds=1):
        """Run the workers for a while, and go on with what the store held at that moment."""
        async with self.module.app.workers():
            await asyncio.sleep(seconds)
            records = self.records()
        self.restart_from(records, self.file.read_text())

    async def states_after_each_write(self):
        """Run the workers for a while, and return all that a crash could have left in the store."""
        states = []

        def write(real, *args):
            result = real(*args)
            if (records := self.records()) not in states:
                states.append(records)
            return result

        for name in ("put", "put_many", "put_if_absent", "compare_and_set", "compare_and_set_many"):
            setattr(self.store, name, functools.partial(write, getattr(self.store, name)))
        await self.work()
        return states

    def records(self):
        return {key: self.store.get(key) for key in self.store.list()}

    def restart_from(self, records, source):
        self.store = MemoryStore()
        self.store.put_many(records)
        self.deploy(source)
        for agent_id in [*self.tasks.holders()]:  # as the next process of the same agent does
            self.tasks.release_orphans(agent_id)

    async def finish(self):
        """Send "go", and return the result of the task."""
        await self.handle.send("go")
        async with self.module.app.workers():
            return await asyncio.wait_for(self.handle, 1_000)

    async def fail(self, match):
        """Like `finish`, but return the error."""
        with pytest.raises(TaskFailed, match=match) as failed:
            await self.finish()
        return failed.value

    def retry(self, **options):
        self.task_id = self.tasks.requeue(self.task_id, **options)


@pytest.fixture
def shop(tmp_path):
    yield Shop(tmp_path)
    sys.modules.pop(MODULE, None)
