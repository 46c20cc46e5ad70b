"""An app that names a store acts on that store, also when a task of another store calls it."""

import asyncio
import importlib
import sys
import threading
import uuid
from contextlib import closing, suppress
from itertools import product

import apsw
import pytest

from converge.app import TaskFailed
from converge.core.task import TaskState
from converge.extensions.storage.sqlite import SQLiteStore

PROGRAM = """
import asyncio
from pathlib import Path

from converge.app import App, emit, receive
from converge.core.tools import current_call

HERE = Path(__file__).parent
shop = App(f"sqlite:{HERE}/shop.db")
mail = App(f"sqlite:{HERE}/mail.db")
respelled = App(f"sqlite:{HERE}/link/shop.db")
unnamed = App()


@mail.workflow
async def deliver(text: str) -> str:
    await emit(text)
    return text + await receive("signature")


@mail.task
async def shout(text: str) -> str:
    return text.upper()


def use_mail():
    letter, unwanted = deliver.submit("a"), deliver.submit("b")
    letter.send("signature", "!")
    unwanted.cancel()
    shouts = shout.submit_many([*"xy"])
    found = [letter.result(), [item for _, item in letter.stream()], [each.result() for each in shouts]]
    return [*found, letter.status().value, deliver.handle(unwanted.id).status().value, deliver.submit("left").id]


async def await_mail():
    letter, unwanted = deliver.submit("a"), deliver.submit("b")
    await letter.send("signature", "!")
    unwanted.cancel()
    await asyncio.gather(unwanted, return_exceptions=True)
    found = [await letter, [item async for _, item in letter.stream()], await shout.submit_many([*"xy"])]
    left = await deliver.submit("left").stored()
    return [*found, letter.status().value, deliver.handle(unwanted.id).status().value, left.id]


@shop.task
async def coroutine() -> list:
    return await await_mail()


@shop.task
def process() -> list:
    return use_mail()


@shop.task
def loop_in_process() -> list:
    return asyncio.run(await_mail())


@shop.task(isolation="thread")
def thread() -> list:
    return use_mail()


@shop.step
async def async_step() -> list:
    return await await_mail()


@shop.step
def plain_step() -> list:
    return use_mail()


@shop.workflow
async def in_async_step() -> list:
    return await async_step()


@shop.workflow
async def in_plain_step() -> list:
    return await plain_step()


@shop.workflow
async def body(action: str) -> None:
    if action == "submit":
        await shout.submit("a")
    else:
        await shout.submit_many(["a"])


@shop.task
async def forgetful() -> str:
    return shout.submit("a").id


@shop.task
async def child() -> str:
    return current_call().task_id


same_store = {"respelled": respelled.task(child.typed.function), "unnamed": unnamed.task(child.typed.function)}


@shop.task
async def coroutine_parent(name: str) -> str:
    return await same_store[name].submit()


@shop.workflow
async def durable_parent(name: str) -> str:
    return await same_store[name].submit()


@shop.task
def plain_parent(name: str) -> str:
    return same_store[name].submit().result()
"""


@pytest.fixture
def program(tmp_path, monkeypatch):
    name = f"two_stores_{uuid.uuid4().hex}"
    (tmp_path / f"{name}.py").write_text(PROGRAM)
    (tmp_path / "link").symlink_to(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module(name)
    del sys.modules[name]


@pytest.mark.parametrize(
    "callers",
    [
        ["coroutine", "process", "thread", "in_async_step", "in_plain_step"],
        pytest.param(["loop_in_process"], marks=pytest.mark.soak),
    ],
)
async def test_every_kind_of_caller_acts_on_the_store_that_the_app_names(program, callers):
    async with asyncio.timeout(30), program.shop.workers(), program.mail.workers():
        results = await asyncio.gather(*(getattr(program, name).submit() for name in callers))
        for *found, left in results:
            assert found == ["a!", ["a"], ["X", "Y"], "completed", "cancelled"]
            await program.deliver.handle(left).send("signature", ".")
            assert await program.deliver.handle(left) == "left."
    assert sorted(task.objective for task in program.shop.tasks.list_tasks()) == sorted(callers)
    assert [task.parent_id for task in program.mail.tasks.list_tasks()] == [None] * 5 * len(callers)


async def test_a_result_waits_for_what_its_task_submitted_to_another_store(program, tmp_path):
    await program.shout.submit("creates the store").stored()
    async with asyncio.timeout(30), program.shop.workers():
        with closing(apsw.Connection(str(tmp_path / "mail.db"))) as other:  # sqlite3 would share no lock with it
            other.set_busy_timeout(10_000)
            other.execute("BEGIN IMMEDIATE")
            handle = program.forgetful.submit()
            for _ in range(3):  # later tasks end meanwhile
                await program.child.submit()
            assert handle.status() is TaskState.ASSIGNED
        assert program.mail.tasks.get_task(await handle).objective == "shout"


async def test_a_durable_body_is_told_to_use_a_step_for_another_store(program):
    async with program.shop.workers():
        for action in ("submit", "submit_many"):
            with pytest.raises(TaskFailed, match=r"shout belongs to an app on .*mail\.db.*in a step"):
                await program.body.submit(action)
    assert program.mail.tasks.list_tasks() == []


@pytest.mark.parametrize(
    ("parents", "names"),
    [
        (["coroutine_parent", "durable_parent"], ["respelled", "unnamed"]),
        pytest.param(["plain_parent"], ["respelled"], marks=pytest.mark.soak),
    ],
)
async def test_a_subtask_keeps_its_parent_if_its_app_names_the_same_store_or_none(program, parents, names):
    async with asyncio.timeout(30), program.shop.workers():
        for parent, name in product(parents, names):
            handle = getattr(program, parent).submit(name)
            subtask = program.shop.tasks.get_task(await handle)
            assert (subtask.parent_id, subtask.state) == (handle.id, TaskState.COMPLETED), (parent, name)


@pytest.mark.parametrize(
    ("caller", "argument"), [("forgetful", ()), ("coroutine_parent", ("respelled",)), ("body", ("submit",))]
)
async def test_the_first_call_to_another_app_does_not_use_its_store_on_the_event_loop(
    program, monkeypatch, caller, argument
):
    on_loop = []

    def spy(name):
        method = getattr(SQLiteStore, name)

        def noted(store, *args, **kwargs):
            if threading.current_thread() is threading.main_thread():
                on_loop.append(name)
            return method(store, *args, **kwargs)

        monkeypatch.setattr(SQLiteStore, name, noted)

    async with asyncio.timeout(30), program.shop.workers():
        spy("__init__")
        spy("get_versioned")
        with suppress(TaskFailed):
            await getattr(program, caller).submit(*argument)
        assert on_loop == []
    assert [task.parent_id for task in program.mail.tasks.list_tasks()] == [None] * (caller == "forgetful")
