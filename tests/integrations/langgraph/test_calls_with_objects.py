"""A resumed node tells its `@task` calls apart by the attributes of objects, and bears with those that a run renews."""

import asyncio
import sqlite3
import threading
from collections import deque
from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import count

import attrs
import numpy as np
import pytest
from langgraph.func import entrypoint, task
from langgraph.types import interrupt
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from converge.app import TaskFailed
from tests.integrations.langgraph.conftest import after_an_approval

NAMES = "abc"
OTHER_OBJECTS = r"calls serve with other arguments than before: an object has other attributes.*such as its id"


class Plain:
    def __init__(self, **attributes):
        vars(self).update(attributes)


class Slots:
    __slots__ = ("__name", "unset")

    def __init__(self, name):
        self.__name = name


@attrs.frozen
class Frozen:
    name: str


@dataclass
class Order:
    customer: object


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customers"
    name: Mapped[str] = mapped_column(primary_key=True)
    visits: Mapped[int] = mapped_column(default=0)


def sqlite_row(name):
    with closing(sqlite3.connect(":memory:")) as db:
        db.row_factory = sqlite3.Row
        return db.execute("SELECT ? AS name", [name]).fetchone()


def with_a_cycle(name):
    customer = Plain(name=name, lock=threading.Lock())
    customer.orders = [Plain(customer=customer)]
    return customer


ARGUMENTS = {
    "plain": lambda name: Plain(name=name),
    "private slot": Slots,
    "attrs": Frozen,
    "new row": lambda name: Customer(name=name),
    "driver's row": sqlite_row,
    "in containers": lambda name: {"orders": [Order(Plain(name=name))]},
    "in a set": lambda name: {Plain(name=name), Plain(name="x"), Plain(name="y")},
    "as a key": lambda name: {Plain(name=name): 1},
    "in an object": lambda name: Plain(order=Plain(customer=Slots(name))),
    "only the order": lambda name: [Plain(is_chosen=other == name) for other in NAMES],
    "cycle": with_a_cycle,
    "timedelta": lambda name: timedelta(days=ord(name)),
    "array": lambda name: np.array([ord(name)]),
    "array of objects": lambda name: np.array([Plain(name=name)]),
    "deque": deque,
    "partial": lambda name: partial(print, name),
}


def tickets():
    """Return a `@task` whose calls return 0, 1, 2 and so on, so that each result shows which call it is from."""
    numbers = count()

    @task
    async def serve(*arguments):
        return next(numbers)

    return serve


async def results_after_an_approval(app, store, arguments_for, *, second_order):
    """Return the tickets of a, b and c in the second run, which calls in `second_order`."""
    serve = tickets()

    async def work(run_number):
        order = second_order if run_number else NAMES
        found = {name: await serve(*arguments_for(name, run_number)) for name in order}
        return [found.get(name) for name in NAMES]

    return await after_an_approval(app, store, work)


@pytest.mark.parametrize("kind", ARGUMENTS)
async def test_calls_in_another_order_get_their_own_results(app, store, kind):
    def arguments_for(name, _run_number):
        return [ARGUMENTS[kind](name)]

    assert await results_after_an_approval(app, store, arguments_for, second_order="cab") == [0, 1, 2]


async def test_parallel_calls_get_their_own_results(app, store):
    @task
    async def greet(customer):
        return f"Dear {customer.name}"

    async def work(run_number):
        order = NAMES[::-1] if run_number else NAMES
        return await asyncio.gather(*(greet(Plain(name=name)) for name in order))

    assert await after_an_approval(app, store, work) == ["Dear c", "Dear b", "Dear a"]


async def test_a_saved_row_counts_by_its_key_although_it_has_changed_or_expired(app, store, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add_all(Customer(name=name) for name in NAMES)

        def arguments_for(name, run_number):
            customer = session.get(Customer, name)
            customer.visits += 1
            if run_number:
                session.commit()
            return [customer]

        assert await results_after_an_approval(app, store, arguments_for, second_order="cab") == [0, 1, 2]
    engine.dispose()


@pytest.mark.parametrize("has_customer", [False, True])
async def test_a_client_may_change_in_use_and_with_a_restart(app, store, has_customer):
    clients = [Plain(port=port, requests=0) for port in (5001, 5002)]

    def arguments_for(name, run_number):
        clients[run_number].requests += 1 + run_number
        return [clients[run_number], Plain(name=name, db=clients[run_number]) if has_customer else None]

    order = "cab" if has_customer else NAMES
    assert await results_after_an_approval(app, store, arguments_for, second_order=order) == [0, 1, 2]


async def test_each_call_may_have_a_session_of_its_own(app, store):
    assert await results_after_an_approval(app, store, lambda *_: [Session()], second_order=NAMES) == [0, 1, 2]


async def test_equal_calls_that_were_first_made_in_different_runs_stay_equal(app):
    serve = tickets()
    ports = count()

    @entrypoint()
    async def poll(_given):
        client = Plain(port=next(ports))
        found = []
        for _ in range(3):
            found.append(await serve(client))
            interrupt("Go on?")
        return found

    agent = app.add("poll", poll)
    async with app:
        handle = await agent.submit("Go.").stored()
        for _ in range(3):
            await handle.send("poll", "yes")
        assert await handle == [0, 1, 2]
    assert next(ports) == 4


def with_a_timestamp(name, run_number):
    return [Plain(name=name, loaded_at=f"{run_number} {name}")]


async def test_objects_with_a_timestamp_resume_in_their_old_order(app, store):
    assert await results_after_an_approval(app, store, with_a_timestamp, second_order=NAMES) == [0, 1, 2]


@pytest.mark.parametrize("second_order", ["bac", "axc"])
async def test_a_call_that_matches_no_recorded_one_fails_with_the_cure(app, store, second_order):
    with pytest.raises(TaskFailed, match=OTHER_OBJECTS):
        await results_after_an_approval(app, store, with_a_timestamp, second_order=second_order)


async def test_it_fails_if_a_similar_object_has_taken_the_place_of_a_call(app, store):
    def arguments_for(name, _run_number):
        return [Plain(name=name, desk="a" if name == "x" else name)]

    with pytest.raises(TaskFailed, match=OTHER_OBJECTS):
        await results_after_an_approval(app, store, arguments_for, second_order="xbca")
