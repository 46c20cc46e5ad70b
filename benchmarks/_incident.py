"""Stores in the middle of an incident, for `commands.py` and `dashboard.py`.

Of each 1,230 tasks, 1,000 have finished, 120 exports wait behind a limit, 80 orders sleep, and 30 have failed for three
causes. A real worker runs the first 1,230; the others are copies of their records, without journals.
"""

import asyncio
import logging
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4
lazy from collections.abc import Iterator

from converge.app import App, Limit, sleep
from converge.application import named_store
from converge.core._store import task_layout as layout
from converge.core.store import versioned
from converge.inspection import StoreView
lazy from converge.core.store import Store

__all__ = ["MATCHES", "SEARCH", "app", "empty", "export", "fill", "filled"]

SEARCH = "customer=c42"
"""An indexed search that has `MATCHES` tasks at any size."""
MATCHES = 26
_FILLED = "benchmark:filled"
_BATCH = 5_000

app = App()


@app.task(index=["customer"], concurrency=50)
async def charge_card(customer: str, problem: int = 0) -> str:
    if problem == 1:
        raise ValueError(f"card of {customer} has expired")
    if problem == 2:
        raise ConnectionError("the bank refused the connection")
    if problem == 3:
        raise KeyError("currency")
    return "charged"


@app.task(limits=[Limit(running=1, per="tenant")])
async def export(tenant: str, page: int) -> None:
    await asyncio.sleep(2)


@app.workflow(concurrency=20)
async def order(number: int) -> None:
    await sleep("delivery", 30 * 86_400 + number)


@contextmanager
def filled(kind: str, count: int, keep: Path | None = None) -> Iterator[str]:
    """Yield the name of a "sqlite" or "postgres" store with about `count` tasks, as `--store` takes it.

    With `keep`, the store stays in that folder, and the next call uses it again.
    """
    with ExitStack() as stack:
        folder = keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="incident-")))
        folder.mkdir(parents=True, exist_ok=True)
        name = f"sqlite:{folder.resolve()}/{count}.db"
        if kind == "postgres":
            name = stack.enter_context(_postgres(keep and keep.resolve() / f"postgres-{count}"))
        with named_store(name).open(create=True) as store:
            state = store.get(_FILLED)
            if state is None:
                store.put(_FILLED, False)
        if state is False:
            raise RuntimeError(f"the filling of {name} was interrupted; delete it from {folder}")
        if state is None:
            fill(name, count)
        if kind == "postgres":
            _execute(name, "VACUUM ANALYZE")  # or autovacuum does it during the measurement
        yield name


@contextmanager
def empty(kind: str) -> Iterator[str]:
    """Yield the name of a new "sqlite" or "postgres" store."""
    if kind == "postgres":
        with _postgres(None) as url:
            yield url
    else:
        with tempfile.TemporaryDirectory(prefix="incident-") as folder:
            yield f"sqlite:{folder}/empty.db"


@contextmanager
def _postgres(kept: Path | None) -> Iterator[str]:
    """Yield the URL of a server. Its data come from `kept` if that exists, and go there afterwards."""
    from _rig import postgres  # SQLite needs no psycopg

    with postgres() as server:
        data = server.folder / "data"
        if kept is not None and kept.exists():
            server.crash()
            shutil.rmtree(data)
            subprocess.run(["mv", kept, data], check=True)  # unlike shutil.move, it keeps the owner
            server.start()
        try:
            yield server.url
        finally:
            if kept is not None:
                _execute(server.url, "CHECKPOINT")
                server.crash()
                subprocess.run(["mv", data, kept], check=True)


def _execute(url: str, statement: str) -> None:
    import psycopg  # as above

    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(statement)


def fill(name: str, count: int) -> None:
    """Fill an empty store with about `count` tasks, and at least 1,256."""
    subprocess.run([sys.executable, __file__], env=os.environ | {"CONVERGE_STORE": name}, check=True, timeout=300)
    with named_store(name).open(create=False) as opened:
        store = versioned(opened)
        stored: dict[str, Any] = store.get_many(store.list(layout.TASK))
        tasks = [task for task, _ in stored.values() if task["inputs"].get("customer") != "c42"]
        stored = store.get_many(key for task in tasks for key in _side_keys(task))
        batch: dict[str, Any] = {}
        for number in range(count - len(tasks) - MATCHES):
            task = tasks[number % len(tasks)]  # ids are random, so each part of the list has the same mix
            copy = task | {"id": str(uuid4())} | ({"token": uuid4().hex} if "token" in task else {})
            for old, new in zip(_side_keys(task), _side_keys(copy), strict=True):
                side = stored[old][0]
                batch[new] = side | {"task": copy["id"]} if "task" in side else side
            batch[layout.TASK + copy["id"]] = copy
            if len(batch) >= _BATCH:
                store.put_many(batch)
                batch.clear()
        store.put_many(batch | {_FILLED: True})


def _side_keys(task: dict[str, Any]) -> list[str]:
    keys = layout.find_keys(task["token"], task["indexed"]) if "indexed" in task else []
    return keys + [layout.failure_key(task["id"], task["submitted_at"], each) for each in task.get("traced", ())]


async def _run_first_tasks(store: Store) -> None:
    handles = [charge_card.submit(f"k{number}") for number in range(1_000)]
    handles += [charge_card.submit(f"k{number}", 1 + number % 3) for number in range(30)]
    handles += [charge_card.submit("c42") for _ in range(MATCHES)]
    for number in range(80):
        order.submit(number)
    await asyncio.gather(*handles, return_exceptions=True)
    for page in range(120):
        export.submit("acme", page)
    async with asyncio.timeout(120):
        while sum(row["asleep"] + row["limited"] for row in StoreView(store).functions()) < 195:  # noqa: ASYNC110  # there is no event
            await asyncio.sleep(0.1)


if __name__ == "__main__":
    logging.disable()
    with named_store(None).open(create=True) as shared:
        app.run(_run_first_tasks(shared))
