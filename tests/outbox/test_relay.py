"""From `submit_in` to a task that has run, in one process and on SQLite."""

import asyncio
import enum
import math
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import pydantic
import pytest

from converge.app import Limit, current_call
from converge.coordination.errors import UnknownTask
from converge.core.errors import StoreError, StoreUnavailable
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.extensions.storage.sqlite import SQLiteStore
from converge.outbox import TABLES, submit_in
from converge.plugins import PluginError
from tests.docs.reader import ROOT, blocks_of
from tests.outbox.conftest import emptied, needs_of, new_app, rows_of, until, write_config


class Size(enum.Enum):
    LARGE = "large"


@dataclass
class Line:
    price: Decimal


class Address(pydantic.BaseModel):
    zip_code: str = pydantic.Field(alias="zip")
    since: date


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


@pytest.fixture
def ran():
    return []


@pytest.fixture
def confirm(app, ran):
    @app.task
    async def confirm(order: int) -> int:
        ran.append(order)
        return order

    return confirm


@pytest.mark.quick
async def test_only_a_committed_task_runs(app, db, confirm, ran, tmp_path):
    submit_in(db, "confirm", {"order": 1})
    db.rollback()
    with db:
        task_id = submit_in(db, "confirm", {"order": 2})
    assert not (tmp_path / "tasks.db").exists()
    async with app.workers():
        await emptied(db)
        assert await confirm.handle(task_id) == 2
        assert len(app.tasks.list_tasks()) == 1
        assert not needs_of(app)
    assert ran == [2]


EARLY_USES = {
    "await": lambda handle: handle,
    "stored": lambda handle: handle.stored(),
    "send": lambda handle: handle.send("paid"),
    "ask": lambda handle: handle.ask("total"),
    "stream": lambda handle: anext(aiter(handle.stream())),
    "result": lambda handle: asyncio.to_thread(handle.result),
    "status": lambda handle: asyncio.to_thread(handle.status),
    "state": lambda handle: asyncio.to_thread(handle.state),
}


async def test_an_id_that_is_used_too_early_gets_an_error_that_names_the_outbox(app, db, confirm, subtests):
    with db:
        task_id = submit_in(db, "confirm", {"order": 1})
    for name, use in EARLY_USES.items():
        with subtests.test(name), pytest.raises(UnknownTask, match=f"no task '{task_id}'.*from the outbox"):
            await use(confirm.handle(task_id))


async def test_the_guides_remedy_waits_until_the_task_is_stored(app, db, confirm):
    [block] = [block for block in blocks_of(ROOT / "docs/outbox.md") if "def stored_handle" in block.text]
    has_asked = asyncio.Event()

    def handle(task_id):
        has_asked.set()
        return confirm.handle(task_id)

    guide = {"confirm": SimpleNamespace(handle=handle)}
    exec(block.text.replace("timeout(10)", "timeout(60)"), guide)
    task_id = submit_in(db, "confirm", {"order": 2})
    async with app.workers():
        waiting = asyncio.create_task(guide["stored_handle"](task_id))
        for _ in range(2):  # so the first look has found no task
            await has_asked.wait()
            has_asked.clear()
        db.commit()
        assert await (await waiting) == 2


async def test_type_hints_restore_the_inputs(app, db):
    sent = {
        "price": Decimal("12345678901234567890.10"),
        "customer": UUID(int=7),
        "times": (date(2027, 1, 2), datetime(2027, 1, 2, 3, tzinfo=UTC), timedelta(hours=1)),
        "size": Size.LARGE,
        "lines": {7: Line(Decimal("0.10"))},
        "address": Address(zip="01067", since=date(2020, 1, 1)),
        "file": Path("a/b"),
        "tags": {"a", "b"},
        "untyped": [b"\x00\xff", math.inf, "\x00 é %s :name ?", {"$bytes": "no"}, None],
    }
    got = {}

    @app.task
    async def take(
        price: Decimal,
        customer: UUID,
        times: tuple[date, datetime, timedelta],
        size: Size,
        lines: dict[int, Line],
        address: Address,
        file: Path,
        tags: set[str],
        untyped,
    ) -> None:
        got.update(locals())

    with db:
        task_id = submit_in(db, "take", sent)
    async with app.workers():
        await emptied(db)
        await take.handle(task_id)
    assert {name: got[name] for name in sent} == sent
    assert str(got["price"]) == "12345678901234567890.10"


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"usr": "ann"}, "no option 'usr'.*Did you mean"),
        ({"retries": 3}, "no option 'retries'"),
        ({"user": None}, "user cannot be null"),
        ({"user": 7}, "user"),
        ({"user": ""}, "user is empty"),
        ({"may": None}, "may cannot be null"),
        ({"may": "refund"}, "may is a list"),
        ({"may": {"refund": {"amount": {"most": 5}}}}, "no key 'most'"),
        ({"priority": "high"}, "priority"),
        ({"priority": None}, "priority"),
        ({"delay_sec": -1}, "delay_sec"),
        ({"delay_sec": "5"}, "delay_sec"),
        ({"delay_sec": timedelta(seconds=5)}, "delay_sec"),
        ({"session": 7}, "session"),
        ({"session": ""}, "session"),
        ({"key": 7}, "key must be a str"),
        ({"key": ""}, "key"),
        ({"pool": 7}, "pool"),
        ({"name": ""}, "cannot be empty"),
        ({"name": print}, "name of a function or agent as text"),
        ({"inputs": [7]}, "inputs as a dict"),
        ({"inputs": {1: 7}}, "inputs"),
        ({"inputs": {"order": object()}}, "the input 'order' cannot be stored"),
        ({"inputs": {"order": 2**70}}, "order"),
        ({"inputs": {"login": Login(password="secret")}}, "SecretStr"),
    ],
)
def test_a_wrong_argument_raises_before_the_insert(db, arguments, text):
    with pytest.raises((TypeError, ValueError), match=text):
        submit_in(db, **{"name": "confirm", "inputs": {"order": 7}} | arguments)
    assert not rows_of(db)


async def test_a_task_has_its_options_and_those_of_its_function(app, db):
    attempts = []

    @app.task(retries=2, backoff=0, timeout=30, limits=[Limit(running=1)], index=["order"])
    async def flaky(order: int) -> str:
        attempts.append(order)
        if len(attempts) < 3:
            raise OSError
        return current_call().user

    may = {"refund": {"amount": {"max": Decimal("9.50"), "total": 20, "per": timedelta(days=1)}, "shop": {"a"}}}
    with db:
        task_id = submit_in(db, "flaky", {"order": 7}, user="ann", may=may, priority=3, session="ann")
        later_id = submit_in(db, "flaky", {"order": 8}, delay_sec=3600, pool="night", may={"refund"})
    async with app.workers():
        await emptied(db)
        assert await flaky.handle(task_id) == "ann"
        direct = await flaky.options(user="ann", may=may, session="ann").submit(9).stored()
        task, later, expected = app.tasks.get_tasks([task_id, later_id, direct.id])
    for name in ("max_retries", "timeout_sec", "limits", "index", "session"):
        assert task.constraints[name] == expected.constraints[name]
    assert task.constraints["grants"][0]["may"] == expected.constraints["grants"][0]["may"]
    assert later.constraints["limits"] == expected.constraints["limits"]  # before any worker has claimed it
    assert task.priority == 3
    assert (later.pool_id, later.constraints["delay_sec"], later.attempt) == ("night", 3600, 0)


async def test_an_agent_gets_its_objective_and_not_its_hidden_inputs(app, db):
    prompts = []

    def reply(messages):
        prompts.append(str(messages))
        return "soon"

    app.add("desk", LLMAgent, ScriptedProvider(reply), hidden=["customer"])
    with db:
        task_id = submit_in(db, "desk", {"customer": "c-4711"}, objective="Where is my order?")
    async with app.workers():
        await emptied(db)
        assert await until(lambda: app.tasks.get_task(task_id).result) == "soon"
    assert "Where is my order?" in prompts[0]
    assert "c-4711" not in prompts[0]


@pytest.mark.slow
async def test_a_session_keeps_its_order_across_batches(app, db, confirm, ran):
    with db:
        task_ids = [submit_in(db, "confirm", {"order": order}, session="ann") for order in range(210)]
    async with app.workers():
        await emptied(db)
        await confirm.handle(task_ids[-1])
    assert ran == [*range(210)]


@pytest.mark.parametrize("options", [{}, {"key": "order 7"}, {"user": "ann", "may": ["x"], "delay_sec": 0.01}], ids=str)
async def test_a_row_that_a_crash_has_left_does_not_run_its_ended_task_again(app, db, confirm, ran, options):
    with db:
        task_id = submit_in(db, "confirm", {"order": 7}, **options)
    [(request, _)] = rows_of(db)
    async with app.workers():
        await emptied(db)
        await confirm.handle(task_id)

    deployed = new_app(Path.cwd())

    @deployed.task(name="confirm", retries=5)
    async def confirm_with_retries(order: int) -> None:
        ran.append(order)

    with db:
        db.execute("INSERT INTO converge_outbox (request) VALUES (?)", [request])
    async with deployed.workers():
        await emptied(db)
        assert [task.attempt for task in deployed.tasks.list_tasks()] == [1]
    assert ran == [7]
    assert not rows_of(db)


async def test_a_function_shares_its_keys_with_calls_from_python_and_with_no_other_function(app, db, confirm, ran):
    async with app.workers():
        handle = confirm.options(key="order 7").submit(7)
        await handle
        with db:
            assert submit_in(db, "confirm", {"order": 7}, key="order 7") == handle.id
            assert submit_in(db, "ship", {"order": 7}, key="order 7") != handle.id
            submit_in(db, "confirm", {"order": 8}, key="order 8")
        await emptied(db)
        assert await confirm.options(key="order 8").submit(8) == 8
    assert ran == [7, 8]
    assert not rows_of(db)


async def test_a_row_whose_key_is_taken_stays_and_is_a_need_until_it_is_repaired(app, db, confirm, ran, caplog):
    with db:
        submit_in(db, "confirm", {"order": 1}, key="taken", session="ann")
        submit_in(db, "confirm", {"order": 4711}, key="taken", session="ann")
        last_id = submit_in(db, "confirm", {"order": 3}, session="ann")
    async with app.workers():
        need = (await until(lambda: needs_of(app)))["rows"]
        await confirm.handle(last_id)
        [(request, error)] = rows_of(db)
        assert "key 'taken'" in error
        assert "later tasks of their sessions go ahead" in need.text
        assert "row 2 of converge_outbox" in caplog.text
        assert "4711" in request

        with db:
            repaired = "json_set(request, '$.key', 'free')"
            db.execute(f"UPDATE converge_outbox SET request = {repaired}, error = NULL")
        await until(lambda: len(ran) == 3 and not needs_of(app))
    assert ran == [1, 3, 4711]


async def test_damaged_rows_hold_up_no_other(app, db, confirm):
    start = '{"name": "confirm", "inputs": {"order": 1}'
    ends = ['"task_id": 7', '"key": 7', '"key": "a", "priority": "x"', '"key": "b", "by": "x"', '"key": "c", "may": 1']
    damaged = ["nonsense", "[]", "{}", b"\xff", "[" * 10_000, start + "}", *(f"{start}, {end}}}" for end in ends)]
    with db:
        db.executemany("INSERT INTO converge_outbox (request) VALUES (?)", [[request] for request in damaged])
        task_id = submit_in(db, "confirm", {"order": 2})
    async with app.workers():
        assert (await until(lambda: needs_of(app)))["rows"].count == len(damaged)
        assert await confirm.handle(task_id) == 2
        assert len(app.tasks.list_tasks()) == 1


async def test_rows_wait_while_the_store_is_down(app, db, confirm, ran, monkeypatch, caplog):
    def refuse(*_args, **_options):
        raise StoreUnavailable("the store is down")

    async with app.workers():
        with monkeypatch.context() as patch:
            patch.setattr(SQLiteStore, "compare_and_set", refuse)
            patch.setattr(SQLiteStore, "compare_and_set_many", refuse)
            with db:
                submit_in(db, "confirm", {"order": 7})
            await until(lambda: "the feature outbox failed" in caplog.text)
            assert [error for _, error in rows_of(db)] == [None]
        assert await until(lambda: ran) == [7]


async def test_a_missing_file_or_table_is_a_need_until_the_migration(app, confirm, ran, caplog, tmp_path):
    async with app.workers():
        assert "converge_outbox" in (await until(lambda: needs_of(app)))["table"].text
        assert "shop.db" in caplog.text
        assert not (tmp_path / "shop.db").exists()
        for order in (1, 2):  # the second time, a developer starts over with a new file
            with closing(sqlite3.connect("new.db")) as db, db:
                db.execute(TABLES["sqlite"])
                submit_in(db, "confirm", {"order": order})
            (tmp_path / "new.db").replace("shop.db")
            await until(lambda order=order: order in ran and not needs_of(app))

        with closing(sqlite3.connect("shop.db")) as db:
            db.execute("DROP TABLE converge_outbox")
        assert "table" in await until(lambda: needs_of(app))


@pytest.mark.parametrize("url", ["sqlite:shop.db", "sqlite+aiosqlite:///./shop.db?timeout=5", "sqlite:///{}/shop.db"])
async def test_a_path_starts_at_the_config_file(app, db, confirm, ran, tmp_path, monkeypatch, url):
    write_config(tmp_path, f'"{url.format(tmp_path)}"')
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    with db:
        submit_in(db, "confirm", {"order": 7})
    async with app.workers():
        assert await until(lambda: ran) == [7]


@pytest.mark.parametrize(
    ("url", "text"),
    [
        ('"mysql://ann:hunter2@127.0.0.1:PORT/shop"', "must name PostgreSQL or an SQLite file"),
        ('"sqlite:///:memory:"', "must name PostgreSQL or an SQLite file"),
        ('"sqlite://"', "must name PostgreSQL or an SQLite file"),
        ('"postgres://ann:x@hunter2@localhost:PORT/shop?hostaddr=127.0.0.1"', "percent-encode"),
        ('"postgres://127.0.0.1:hunter2/x@127.0.0.1:PORT/shop"', "percent-encode"),
        ('"postgres://ann:hunter2%@127.0.0.1:PORT/shop"', "percent-encode"),
        ('{ env = "NO_SUCH_URL" }', "NO_SUCH_URL is not set"),
        ('"sqlite:///tasks.db"', "a file of its own"),
    ],
)
async def test_an_unusable_url_stops_the_start_and_hides_its_password(app, confirm, tmp_path, closed_port, url, text):
    write_config(tmp_path, url.replace("PORT", str(closed_port)))
    with pytest.raises((PluginError, StoreError, ValueError), match=text) as raised:
        async with app.workers():
            pass
    assert "hunter2" not in f"{raised.value} {raised.value.__context__}"


async def test_the_sandbox_leaves_the_real_rows_alone(app, db, confirm, converge_sandbox):
    with db:
        submit_in(db, "confirm", {"order": 1})
    async with app:
        assert await confirm.options(delay=3 * 86_400).submit(2) == 2
    assert len(rows_of(db)) == 1
