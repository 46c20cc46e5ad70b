"""`converge usage`, on a ledger with calls of January and February 2024."""

import csv
import io
import json
import time
from datetime import UTC, date, datetime

import pytest

from converge.coordination._usage.records import Amounts, Charge
from converge.coordination._usage.writer import ChargeWriter
from converge.extensions.storage.sqlite import SQLiteStore
from converge.inspection import StoreView
from tests.cli.test_read_only import protected


def charge(store, day, user, tenant, money, agent="desk", model="small"):
    """Enter a call at the start of a day, or now."""
    at = time.time() if day is None else datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp()
    amounts = Amounts(1, 1000, 200, int(money is None), round((money or 0) * 1e9))
    writer = ChargeWriter(store)
    writer.add(Charge(at, agent, model, amounts, user=user, tenant=tenant))
    writer.flush()


def fill_ledger(store):
    charge(store, "2024-01-01", "ann", "acme", 1.5)
    charge(store, "2024-01-31", "bob", "acme", 0.25, agent="scout", model="large")
    charge(store, "2024-01-31", "bob", "acme", None, model="local")
    charge(store, "2024-01-15", "cy", "bolt", None, model="local")
    charge(store, "2024-01-15", None, None, 0.00000002)
    charge(store, "2024-02-01", "ann", "acme", 4)


@pytest.fixture
def store(tmp_path, monkeypatch):
    (tmp_path / "data").mkdir()
    monkeypatch.setenv("CONVERGE_STORE", f"sqlite:{tmp_path}/data/run.db")
    with SQLiteStore(tmp_path / "data/run.db", "process") as store:
        fill_ledger(store)
        yield store


@pytest.mark.quick
def test_the_table_shows_no_paid_or_unpriced_call_as_free(converge, store):
    done = converge("usage", "--month", "2024-01", "--by", "tenant")
    assert [" ".join(line.split()) for line in done.out.splitlines()] == [
        "tenant requests tokens in tokens out money",
        "acme 3 3,000 600 1.7500 and 1 without a price",
        "bolt 1 1,000 200 no price",
        "(none) 1 1,000 200 < 0.0001",
    ]
    assert "leaves out 2 calls without a price" in done.err


def test_csv_has_plain_decimals_and_needs_no_write_access(converge, store, tmp_path):
    store.close()
    with protected(tmp_path / "data"):
        done = converge("usage", "--month", "2024-01", "--by", "tenant", "--csv")
    assert done.out.split("\r\n") == [
        "tenant,requests,input_tokens,output_tokens,unpriced,money",
        "acme,3,3000,600,1,1.75",
        "bolt,1,1000,200,1,",
        ",1,1000,200,0,0.00000002",
        "",
    ]


@pytest.mark.quick
def test_a_name_in_csv_stays_text(converge, store):
    formulas = ["=1+1", "+1", "-1", "@SUM(A1)", "\tx", "\rx", " =1", "'=1+1", "\0=1", "\uff1d1"]
    plain = ['a,"b"\nc', "Müller"]
    for name in formulas + plain:
        charge(store, None, name, name, 1, agent=name, model=name)
    done = converge("usage", "--csv", "--by=user", "--by=tenant", "--by=agent", "--by=model")
    assert done.raw.startswith(b"\xef\xbb\xbf")
    _, *rows = csv.reader(io.StringIO(done.raw.decode("utf-8-sig"), newline=""))
    assert sorted(row[:4] for row in rows) == sorted([name] * 4 for name in [*(f"'{it}" for it in formulas), *plain])


def test_no_formula_begins_after_a_semicolon_or_a_line_break_in_a_name(converge, store):
    for name in ("a;=1", "a;'=1", "b\n@c", "c;d-e"):
        charge(store, None, name, None, 1)
    _, *rows = csv.reader(io.StringIO(converge("usage", "--csv", "--by=user").raw.decode(), newline=""))
    assert [row[0] for row in rows] == ["a;''=1", "a;'=1", "b\n'@c", "c;d-e"]


@pytest.mark.parametrize("command", ["usage", "tasks", "forget --yes", "cancel --yes"])
def test_a_user_that_is_not_utf_8_is_refused(converge, store, command):
    done = converge(*command.split(), "--user", "\udcff")
    assert (done.code, done.out) == (2, "")
    assert "cannot be encoded as UTF-8" in done.err


def test_json_has_the_rows_of_the_python_call(converge, store):
    done = converge("usage", "--json", "--by", "user", "--by", "day", "--since", "2024-01-15")
    rows = StoreView(store).usage(by=["user", "day"], since=date(2024, 1, 15))
    assert json.loads(done.out) == rows
    assert len(rows) == 4


@pytest.mark.parametrize(
    ("options", "money"),
    [
        ("--since 2024-01-31 --until 2024-02-01", [0.25]),
        ("--since 2024-01-01 --tenant acme", [1.75, 4]),
        ("--since 2024-01-01 --user ann", [1.5, 4]),
        ("--month 2024-01 --agent scout", [0.25]),
        ("--month 2024-02 --model small", [4]),
        ("--since 0001-01-01 --until 9999-12-31 --tenant acme", [1.75, 4]),
        ("--since 9999-12-31", []),
        ("", []),
    ],
)
def test_days_and_filters_select_calls(converge, store, options, money):
    done = converge("usage", "--json", "--by", "month", *options.split())
    assert [row["money"] for row in json.loads(done.out)] == money


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("--month 2024-13", "such as 2030-01"),
        ("--month=", "such as 2030-01"),
        ("--month 2024-01 --since 2024-01-05", "either --month"),
        ("--until 2024-01-05", "add --since"),
        ("--since 2024-01-05 --until 2024-01-05", "--since must be before it"),
        ("--since 2h", "does not match"),
        ("--csv --json", "either --csv"),
        ("--tenant=", "it is empty"),
        ("--tenant acme --tenant bolt", "one value at a time"),
        ("--by team", "'tenant'"),
    ],
)
def test_unclear_options_are_refused(converge, options, problem):
    done = converge("usage", *options.split())
    assert (done.code, done.out) == (2, "")
    assert problem in done.err
