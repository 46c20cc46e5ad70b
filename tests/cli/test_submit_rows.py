"""`converge submit` with JSON Lines and CSV."""

import io
import signal
import sys
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Literal

import pytest

from converge.app import App
from converge.cli import _bulk
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import _submitter
from converge.network.discovery import DiscoveryService
from converge.network.network import build_descriptor


@dataclass
class Part:
    size: int
    parts: list[Part] | None = None


@App().task(retries=2)
def ship(
    code: str,
    count: int = 1,
    kg: float | None = None,
    fast: bool = False,
    day: date = date.min,
    price: Decimal = Decimal(0),
    zone: Literal[1, 2] = 1,
    part: Part | None = None,
) -> None: ...


@pytest.fixture
def tasks(tmp_path, monkeypatch):
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")
    with SQLiteStore(tmp_path / "run.db") as store:
        DiscoveryService(store).register(build_descriptor(ship.agent(Identity.generate())))
        yield TaskManager(store)


@pytest.fixture
def submit(converge, tasks, tmp_path):
    def submit(form, text, *options, name="ship", encoding="utf-8"):
        (tmp_path / f"rows.{form}").write_bytes(text.encode(encoding))
        return converge("submit", name, f"@rows.{form}", *options)

    return submit


def inputs(tasks, done):
    assert done.code == 0, done.err
    return [task.inputs for task in tasks.get_tasks(done.out.split())]


@pytest.mark.parametrize(
    ("delimiter", "encoding"), [(",", "utf-8"), (", ", "utf-8"), (";", "utf-8-sig"), ("\t", "utf-8")]
)
def test_cells_get_the_types_of_their_parameters(submit, tasks, delimiter, encoding):
    text = 'code,count,kg,fast,day,price,zone,part\r\n007,7,1.5,TRUE,2030-01-31,1.10,2,"{""size"": 1}"\r\n\r\n'
    text += '" é\n\nb",,,,,,,\r\n'
    first = {"code": "007", "count": 7, "kg": 1.5, "fast": True, "day": "2030-01-31", "price": "1.10", "zone": 2}
    done = submit("csv", text.replace(",", delimiter), encoding=encoding)
    assert inputs(tasks, done) == [first | {"part": {"size": 1}}, {"code": " é\n\nb", "kg": None, "part": None}]
    assert [task.constraints["max_retries"] for task in tasks.list_tasks()] == [2, 2]


@pytest.mark.parametrize(
    ("form", "text", "error"),
    [
        ("csv", 'code,count\n"a\nb",1\nc,007', "line 4: count is '007': expected a whole number"),
        ("csv", "code;kg\na;1\nb;1,5,0", "line 3: kg is '1,5,0': expected a number"),
        ("csv", "code,kg\na,9007199254740993", "a float cannot hold"),
        ("csv", "code,day\na,01/02/2030", "line 2: day is '01/02/2030'"),
        ("csv", "code,cuont\na,1", "Did you mean"),
        ("csv", "code,code\na,b", "line 1: the name 'code' appears 2 times"),
        ("csv", "code,count\na,1\nb", "line 3: the number of cells is 1, but 2"),
        ("csv", 'code\na\n"b\nc', "line 3: not CSV"),
        ("csv", "code\na\né", "line 3: not utf-8 text"),
        ("jsonl", '{"code": "a"}\n\n{"code": 7}', "line 3: code is 7"),
        ("jsonl", '{"code": "a"}\n{}', "line 2: code is missing"),
        ("jsonl", '{"code": "a"}\n{"code"', "line 2: not JSON"),
        ("jsonl", '{"code": "a", "part": {"size": "1"}}', "line 1: part.size is '1'"),
        ("jsonl", '{"code": "a"}\n{"code": "a", "count": 99999999999999999999}', "line 2: $.inputs.count"),
        ("jsonl", "[1]", "line 1: expected an object"),
    ],
)
def test_a_bad_row_is_named_before_any_is_stored(submit, tasks, monkeypatch, form, text, error):
    monkeypatch.setattr(_submitter, "_BATCH_ROWS", 1)
    done = submit(form, text, encoding="cp1252")
    assert error in done.err
    assert "No task was stored" in done.err
    assert (done.code, tasks.find_ids("")) == (1, [])


def test_without_a_worker_the_type_of_a_number_is_not_guessed(submit, tasks):
    text = "name,code,count\nBond,007,7"
    assert "add --type code=str" in submit("csv", text, name="other").err
    done = submit("csv", text, "--type", "code=str", "--type", "count=int", name="other")
    assert inputs(tasks, done) == [{"name": "Bond", "code": "007", "count": 7}]


def test_rows_come_from_standard_input_with_progress(converge, tasks, monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(b'{"code": "a"}\n' * 2))))
    monkeypatch.setattr(_bulk, "_LOG_SEC", 0)
    done = converge("submit", "ship", "-", "--format", "jsonl")
    assert inputs(tasks, done) == [{"code": "a"}] * 2
    assert "Checked 2 rows\nStored 2 of 2 rows" in done.err


def test_an_interrupted_submission_says_what_is_stored_and_can_be_continued(submit, tasks, monkeypatch):
    store, text = TaskManager.submit_many, "code\na\nb\nc"
    with monkeypatch.context() as patch:
        patch.setattr(_submitter, "_BATCH_ROWS", 2)
        patch.setattr(TaskManager, "submit_many", lambda *args: signal.raise_signal(signal.SIGINT) or store(*args))
        done = submit("csv", text)
    assert "The first 2 of 3 rows are stored" in done.err
    assert (done.code, sorted(done.out.split())) == (130, tasks.find_ids(""))
    key = done.err.split()[-2:]
    assert "was used for other rows" in submit("csv", "code\nx\ny\nz", *key).err
    assert submit("csv", text, *key).code == 0
    assert [task.inputs["code"] for task in tasks.list_pending_tasks()] == ["a", "b", "c"]


def test_wait_prints_a_line_for_each_row(submit, tasks):
    command = "csv", "code\na\nb", "--key", "k"
    first, second = submit(*command).out.split()
    assert submit(*command, "--wait", "0").code == 124
    tasks.fail_task(first, "broken")
    tasks.claim("worker", second)
    tasks.report("worker", second, {"a": 1})
    done = submit(*command, "--wait", "0")
    assert (done.code, done.out) == (1, 'null\n{"a": 1}\n')
    assert f"row 1, task {first}: broken" in done.err


@pytest.mark.parametrize("given", [["A7"], ["A7", "2"], ["[1]"]])
def test_inputs_that_are_no_object_are_answered_with_the_parameters_of_the_function(converge, tasks, given):
    done = converge("submit", "ship", *given)
    assert done.code == 2
    assert """converge submit ship '{"code": "...", "count": 1, "kg": 1.5, "fast": true, "day": "...",""" in done.err
