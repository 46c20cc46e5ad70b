"""`submit_in`: one INSERT on the caller's connection."""

import sys
from contextlib import closing
from typing import Any, Final, Protocol, Unpack, overload
lazy from collections.abc import Awaitable, Callable, Coroutine, Mapping

lazy from sqlalchemy import column, insert, table

from converge.outbox._request import SubmitOptions, encode_request

_INSERT: Final = "INSERT INTO converge_outbox (request) VALUES ({})"


class AsyncConnection(Protocol):
    """An async connection or session, for type checkers."""

    async def commit(self) -> None: ...


@overload
def submit_in(  # type: ignore[overload-overlap]  # any other connection is not async
    connection: AsyncConnection, name: str, inputs: Mapping[str, object] = ..., **options: Unpack[SubmitOptions]
) -> Coroutine[None, None, str]: ...
@overload
def submit_in(
    connection: object, name: str, inputs: Mapping[str, object] = ..., **options: Unpack[SubmitOptions]
) -> str: ...
def submit_in(
    connection: object, name: str, inputs: Mapping[str, object] = {}, **options: Unpack[SubmitOptions]
) -> str | Coroutine[None, None, str]:
    """Insert a task for the function or agent `name` in the transaction of `connection`, and return the task's id.

        with transaction.atomic():
            order = Order.objects.create()
            task_id = submit_in(connection, "confirm", {"order": order.pk})

    `connection` is a connection of Django, psycopg, `sqlite3` or SQLAlchemy, or a session of SQLAlchemy. If it is
    async, await the result. This never commits, and never opens the store. `inputs` are the arguments, by name.

    - `key`: calls of `name` with the same key share one task, also with those of `options(key=…)` in an app.
    - `session`: the tasks of one session run one after the other.
    - `user`, `tenant`, `may`: whom the task works for, who pays, and what it may call. None of them can be None.
    - `priority`: a higher one goes first.
    - `delay_sec`: how long the task waits after a worker has moved it to the store.
    - `pool`: only the agents of this pool may claim the task.
    - `objective`: what an agent is asked.

    Raises `TypeError` or `ValueError` for an invalid argument, before the INSERT. Errors of the database pass through.

    SQLAlchemy's scoped sessions work too. An engine, a pool or a cursor raises `TypeError`. A rollback to a savepoint
    removes the rows that were inserted after it.

    Inputs travel as JSON, and the function's type hints restore decimals, UUIDs, dates, times, paths, enums, sets,
    dataclasses, and models of attrs, msgspec and pydantic. Without a hint, a decimal, UUID or date arrives as text. A
    time zone arrives as its offset. Any other object, such as a model of an ORM or a `SecretStr`, raises `TypeError`.

    Retries, timeouts and limits come from the task's function. To name the task of a `key` in `converge submit --key`
    or over HTTP, write `NAME:KEY`. There is no `expires`, so a grant lasts as long as its task.
    """
    insert, is_async = _find_insert(connection)
    task_id, request = encode_request(name, inputs, options)
    if is_async:
        return _wait_for_insert(lambda: insert(connection, request), task_id)
    insert(connection, request)
    return task_id


async def _wait_for_insert(insert: Callable[[], Awaitable[object]], task_id: str) -> str:
    await insert()
    return task_id


def _find_insert(connection: object) -> tuple[Callable[[Any, str], Any], bool]:
    """Return the function that inserts a request on `connection`, and whether its result has to be awaited."""
    if _is_instance(connection, "sqlalchemy.ext.asyncio", "AsyncSession", "async_scoped_session", "AsyncConnection"):
        return _insert_with_sqlalchemy, True
    if _is_instance(connection, "sqlalchemy.orm", "Session", "scoped_session"):
        return _insert_with_sqlalchemy, False
    if _is_instance(connection, "sqlalchemy", "Connection"):
        return _insert_with_sqlalchemy, False
    if _is_instance(connection, "psycopg", "AsyncConnection"):
        return _insert_with_async_cursor, True
    if _is_instance(connection, "psycopg", "Connection") or _is_django_connection(connection):
        return _insert_with_cursor, False
    if _is_instance(connection, "sqlite3", "Connection"):
        return _insert_with_sqlite3, False
    kind = type(connection)
    raise TypeError(
        f"submit_in cannot use a {kind.__module__}.{kind.__name__}; pass the connection that has your transaction: "
        "one of Django, psycopg 3, sqlite3 or SQLAlchemy, or a session of SQLAlchemy"
    )


def _is_instance(value: object, module_name: str, *class_names: str) -> bool:
    """Like `isinstance`, but imports nothing: if such a value exists, its module is already imported."""
    module = sys.modules.get(module_name)
    return isinstance(value, tuple(getattr(module, name, ()) for name in class_names))


def _is_django_connection(connection: object) -> bool:
    is_default = _is_instance(connection, "django.utils.connection", "ConnectionProxy")
    return is_default or _is_instance(connection, "django.db.backends.base.base", "BaseDatabaseWrapper")


def _insert_with_sqlalchemy(connection: Any, request: str) -> object:  # noqa: ANN401  # see `_find_insert`
    # Not `text`, which a session that routes its reads would send to a replica.
    return connection.execute(insert(table("converge_outbox", column("request"))).values(request=request))


def _insert_with_cursor(connection: Any, request: str) -> None:  # noqa: ANN401  # as above
    with connection.cursor() as cursor:
        cursor.execute(_INSERT.format("%s"), [request])


async def _insert_with_async_cursor(connection: Any, request: str) -> None:  # noqa: ANN401  # as above
    async with connection.cursor() as cursor:
        await cursor.execute(_INSERT.format("%s"), [request])


def _insert_with_sqlite3(connection: Any, request: str) -> None:  # noqa: ANN401  # as above
    with closing(connection.cursor()) as cursor:
        cursor.execute(_INSERT.format("?"), [request])
