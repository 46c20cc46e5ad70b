"""Functions that work when they are called, in all the forms that projects have."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import sqlite3
from typing import TYPE_CHECKING

from converge.app import App

if TYPE_CHECKING:
    from decimal import Decimal

app = App()


def blocking(function):
    return functools.wraps(function)(lambda *args, **kwargs: asyncio.run(function(*args, **kwargs)))


def passing(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))  # the point


def scheduling(function):
    return functools.wraps(function)(lambda *args: asyncio.get_running_loop().create_task(function(*args)))


def threaded(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        return await asyncio.to_thread(function, *args, **kwargs)

    return wrapper


def injecting(function):
    return functools.wraps(function)(lambda *args, loud=False: [function(sqlite3.Connection, *args), loud])


def parsing(function):
    return functools.wraps(function)(lambda text: function(int(text)))


def bare(function):
    def without_wraps(*args, **kwargs):
        return function(*args, **kwargs)

    return without_wraps


async def doubled(number: int) -> int:
    return 2 * number


def power(base: int, exponent: int = 2) -> int:
    return base**exponent


def query(database: sqlite3.Connection, number: int, more: int = 1) -> str:
    return f"{database.__name__} {number} {more}"


class Scale:
    submit = 3

    def __call__(self, number: int) -> int:
        return self.submit * number

    async def times(self, number: int) -> int:
        return self(number)


@app.task
def anything(first: int, second: int = 0, /, *rest: Later, flag: bool = False, **more: Later) -> str:
    return repr((first, second, rest, flag, more))


@app.task
def checked_only(price: Decimal, later: list[Later]) -> Decimal:
    return price * later[0].count


@dataclasses.dataclass
class Later:
    count: int


async def counted(later: Later) -> Later:
    return later
