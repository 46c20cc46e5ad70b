"""A number of JSON reaches a `Decimal` with all its digits and a float as the nearest one, or is refused by name."""

import asyncio
import collections
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NewType, TypedDict

import msgspec
import pydantic
import pytest

from converge.app import App, answer, receive
from converge.application._http.task_api import TaskApi
from converge.core.plain import parse_json
from converge.extensions.storage.memory import MemoryStore
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import TaskSubmitter
from converge.observability._http.server import Address, HttpServer
from tests.core.application.http.test_task_api import TOKEN, call

LONG = "1.234567890123456789"
NUMBERS = [LONG, "1.10", "1.00000000000000000001", "1E-400", "12345678901234567890.5", "-0.50", "1E+2", "0.1"]


@dataclass
class Line:
    price: Decimal
    kg: float
    parts: list[Line] | None = None
    file: Path = Path()


@dataclass
class Weighed:
    kind: Literal["kg"]
    amount: float


@dataclass
class Priced:
    kind: Literal["eur"]
    amount: Decimal


class Model(pydantic.BaseModel, populate_by_name=True):
    price: Decimal = pydantic.Field(alias="Price")
    kg: float | str = 0
    extra: Any = None


class Renamed(msgspec.Struct, rename="upper"):
    price: Decimal


class Pair(NamedTuple):
    kg: float
    price: Decimal


class Fields(TypedDict):
    price: Decimal


HINTS = [
    (Decimal, "N", lambda d, f: d),
    (float, "N", lambda d, f: f),
    (Any, "[N]", lambda d, f: [f]),
    (float | Decimal, "N", lambda d, f: f),
    (int | Decimal | None, "N", lambda d, f: d),
    (NewType("Money", Decimal), "N", lambda d, f: d),
    (Annotated[Decimal, pydantic.Field(lt=10**30)], "N", lambda d, f: d),
    (dict[str, set[Decimal]], '{"a": [N]}', lambda d, f: {"a": {d}}),
    (collections.deque[Decimal], "[N]", lambda d, f: collections.deque([d])),
    (tuple[float, Decimal], "[N, N]", lambda d, f: (f, d)),
    (Pair, "[N, N]", lambda d, f: Pair(f, d)),
    (Fields, '{"price": N}', lambda d, f: {"price": d}),
    (Renamed, '{"PRICE": N}', lambda d, f: Renamed(d)),
    (Line, '{"price": N, "kg": N, "parts": [{"price": N, "kg": N}]}', lambda d, f: Line(d, f, [Line(d, f)])),
    (Weighed | Priced, '{"kind": "eur", "amount": N}', lambda d, f: Priced("eur", d)),
    (Weighed | Priced, '{"kind": "kg", "amount": N}', lambda d, f: Weighed("kg", f)),
    (Model, '{"Price": N, "kg": N, "extra": N}', lambda d, f: Model(price=d, kg=f, extra=f)),
    (list[Model] | None, '[{"price": N}]', lambda d, f: [Model(price=d)]),
]


def shower(app, hint, name):
    async def show(value):
        return repr(value)

    show.__annotations__, show.__name__ = {"value": hint}, name
    return app.task(show)


@pytest.mark.parametrize("is_running", [False, pytest.param(True, marks=pytest.mark.soak)])
async def test_each_type_gets_its_number_whether_or_not_a_worker_runs_yet(is_running):
    app = App(MemoryStore())
    for index, (hint, _, _) in enumerate(HINTS):
        shower(app, hint, f"show{index}")

    def submit_all():
        submitter, expected = TaskSubmitter(app.tasks), {}
        for index, (_, text, value) in enumerate(HINTS):
            for number in NUMBERS:
                inputs = parse_json(f'{{"value": {text.replace("N", number)}}}', exact=True)
                expected[submitter.submit(f"show{index}", inputs)] = repr(value(Decimal(number), float(number)))
        return expected

    expected = None if is_running else submit_all()
    async with app.workers():
        for task_id, shown in (expected or submit_all()).items():
            task = await app.tasks.wait_async(task_id, 60)
            assert (task.error, task.result) == (None, shown)


@pytest.fixture
def app(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")
    with SQLiteStore(tmp_path / "run.db") as store:
        app = App(store)

        @app.task
        async def pay(amounts: list[Decimal], kg: float = 0, count: int = 0) -> str:
            return f"{' '.join(map(str, amounts))} {kg}"

        @app.workflow
        async def ask() -> str:
            return repr(await receive("line", Line))

        yield app


async def result(app, task_id):
    task = await app.tasks.wait_async(task_id.strip(), 60)
    return task.result or task.error


async def test_digits_come_through_arguments_files_http_and_events(converge, app, tmp_path):
    text, line = f'{{"amounts": [{LONG}, 1.10], "kg": {LONG}}}', f'{{"price": {LONG}, "kg": 1.10}}'
    files = {"a.json": text, "a.jsonl": text, "a.csv": f"amounts;kg\n[{LONG}, 1.10];{LONG}"}
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    mounts = {"/tasks/": TaskApi(app.tasks.store, TOKEN).handle}
    early = converge("submit", "pay", text, "--key", "k").out
    async with app.workers(), HttpServer({}, Address("127.0.0.1", 0), mounts=mounts) as server:
        assert converge("submit", "pay", text, "--key", "k").out == early
        paid = [early, *(converge("submit", "pay", f"@{name}").out for name in files)]
        paid.append((await call(server.url, "POST /tasks/pay", text))[1]["id"])
        assert [await result(app, each) for each in paid] == [f"{LONG} 1.10 {float(LONG)}"] * 5

        asked = [converge("submit", "ask").out.strip() for _ in range(2)]
        assert converge("event", asked[0], "line", line).code == 0
        assert await call(server.url, f"POST /tasks/{asked[1]}/events/line", line) == (202, {})
        assert [await result(app, each) for each in asked] == [repr(Line(Decimal(LONG), 1.1))] * 2


async def test_a_command_can_look_up_the_parameters_of_a_question(app):
    def book(nights: int, room: Literal["single", "double"]) -> None: ...

    @app.workflow
    async def trip() -> None:
        while True:
            await answer("book", book)

    async with app.workers():
        handle = await trip.submit().stored()
        await handle.ask("book", 1, "single")
    submitter = TaskSubmitter(app.tasks)
    assert submitter.parameters("book", task_id=handle.id) == {"nights": {"int"}, "room": {"choice"}}
    assert sorted(submitter.choices("book", task_id=handle.id)["room"]) == ["double", "single"]
    assert submitter.parameters("leave", task_id=handle.id) == {"**": {"any"}}


async def test_ask_reads_the_numbers_and_dates_of_a_file_as_submit_does(converge, app, tmp_path):
    def book(nights: int, price: Decimal, day: date) -> str:
        return f"{nights!r} {price} {day}"

    @app.workflow
    async def trip() -> None:
        while True:
            await answer("book", book)

    async def ask(task_id, day):
        (tmp_path / "a.json").write_text(f'{{"Nights": "3", "price": {LONG}, "day": "{day}"}}')
        return await asyncio.to_thread(converge, "ask", task_id, "book", "@a.json")

    async with app.workers():
        handle = await trip.submit().stored()
        await handle.ask("book", 1, Decimal(1), date(2026, 1, 1))
        assert (await ask(handle.id, "24.03.2026")).out == f'"3 {LONG} 2026-03-24"\n'
        ambiguous = await ask(handle.id, "01/02/2026")
    assert ambiguous.code == 1
    assert "dates as 2026-03-24" in ambiguous.err


@pytest.mark.parametrize(
    ("text", "error", "code"),
    [
        ('{"amounts": [1, 1e400]}', "$.amounts[1]: a float cannot hold 1E+400; put it in quotes", 2),
        ('{"amounts": [123456789012345678901234567890]}', "amounts[0]", 1),
        ('{"amounts": [1e99999999999999999999]}', "1e99999999999999999999 is too large", 2),
    ],
)
def test_a_number_that_cannot_be_stored_is_refused(converge, app, text, error, code):
    done = converge("submit", "pay", text)
    assert error in done.err
    assert (done.code, app.tasks.find_ids("")) == (code, [])


async def test_a_fraction_is_not_rounded_to_fit_an_int(converge, app, tmp_path):
    (tmp_path / "a.json").write_text('{"amounts": [], "count": 2.00000000000000000001}')
    async with app.workers():
        assert "'count' does not fit" in await result(app, converge("submit", "pay", "@a.json").out)
