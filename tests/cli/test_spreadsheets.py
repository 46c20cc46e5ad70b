"""`converge submit` reads rows as people and spreadsheets write them, and guesses nothing."""

import csv
import enum
import io
import json
import random
import re
import tracemalloc
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Literal
from uuid import UUID

import pytest

from converge.app import App, GiveUp
from converge.cli._row_cleaner import ReadOptions, RowCleaner
from converge.cli._rows import RowReader
from converge.coordination.task_manager import TaskManager
from converge.core.identity import Identity
from converge.extensions.storage.sqlite import SQLiteStore
from converge.network.discovery import DiscoveryService
from converge.network.network import build_descriptor
from tests.thorough import examples


class Stock(enum.Enum):
    IN = "in_stock"
    OUT = "sold_out"


@App().task
def order(
    name: str = "",
    count: int = 0,
    kg: float | None = 0,
    unit_price: Decimal = Decimal(0),
    fast: bool = False,
    stock: Stock = Stock.IN,
    grade: Literal["A+", "B", 12] = "B",
    day: date = date.min,
    at: time = time.min,
    sent: datetime | None = None,
    took: timedelta = timedelta(0),
    ref: UUID | None = None,
    sizes: list[int | str] | None = None,
) -> dict:
    return locals()


@pytest.fixture
def submit(converge, tmp_path, monkeypatch):
    """Submits a file, and returns the arguments that the function gets for each row, or else the error."""
    monkeypatch.setenv("CONVERGE_STORE", "sqlite:run.db")

    def submit(text, *options, form="csv", name="order"):
        (tmp_path / f"rows.{form}").write_bytes(text.encode())
        done = converge("submit", name, f"@rows.{form}", *options)
        submit.err = done.err
        if done.code:
            assert not done.out
            return done.err.splitlines()[-1]
        inputs = [task.inputs for task in TaskManager(store).get_tasks(done.out.split())]
        return [{name: order.typed.call(each)[name] for name in each} for each in inputs]

    with SQLiteStore(tmp_path / "run.db") as store:
        DiscoveryService(store).register(build_descriptor(order.agent(Identity.generate())))
        yield submit


def random_row(rng):
    def amount(places):
        return Decimal(rng.choice([1, 1, -1]) * rng.randrange(10 ** rng.choice([1, 4, 5, 9]))).scaleb(-places)

    def day():
        return date(rng.randrange(1990, 2060), rng.randint(1, 12), rng.randint(1, rng.choice([12, 28])))

    def clock():
        return time(rng.randrange(24), rng.randrange(60), rng.choice([0, 59]))

    return {
        "name": rng.choice(["007", " 1,5 ", "03/04/2030", "TRUE", "a;b", "é\nx", "n/a"]),
        "count": int(amount(0)),
        "kg": rng.choice([None, float(amount(3)), float(amount(1))]),
        "unit_price": amount(rng.choice([2, 3, 3])),
        "fast": rng.random() < 0.5,
        "stock": rng.choice([*Stock]),
        "grade": rng.choice(["A+", "B", 12]),
        "day": day(),
        "at": clock(),
        "sent": datetime.combine(day(), clock(), timezone(timedelta(minutes=rng.choice([0, 330, -300])))),
        "took": timedelta(seconds=rng.randrange(200_000)),
        "ref": UUID(int=rng.getrandbits(128)),
        "sizes": [rng.randrange(2000) for _ in range(rng.randrange(3))],
    }


class Spreadsheet:
    """One combination of the ways to write a table."""

    def __init__(self, rng):
        self.delimiter = rng.choice(",;\t")
        self.mark = rng.choice(["point", "comma"])
        self.gap = rng.choice(["", "\xa0", "'", *(",," if self.mark == "point" else "..")])
        self.negative = rng.choice(["-{}", "\u2212{}", "({})", "{}-"])
        self.money = rng.choice(["{}", "${}", "{} €"])
        self.words = rng.choice([str, str.upper, lambda text: f" {text.replace('_', ' ').title()} "])
        self.booleans = rng.choice([("false", "true"), ("N", "Y"), ("FALSCH", "WAHR"), ("0", "1")])
        self.order, self.date = rng.choice(
            [
                *[("dmy", each) for each in ("%d/%m/%Y", "%d.%m.%Y", "%d-%b-%y", "%d/%m/%y", "%d %B %Y")],
                *[("mdy", each) for each in ("%m/%d/%Y", "%m-%d-%Y", "%m/%d/%y", "%a, %b %d, %Y")],
                *[("ymd", each) for each in ("%Y-%m-%d", "%Y/%m/%d", "%y/%m/%d")],
            ]
        )
        self.time = rng.choice(["%H:%M:%S", "%I:%M:%S %p"])
        self.offset = rng.choice(["%z", " %z", " %Z"])
        self.duration = rng.choice([str, lambda took: f"{took // timedelta(hours=1)}h {took.seconds % 3600} sec"])
        self.title = rng.choice(["", "Orders; May, 2030\n\n", "Exported,today\nby,name\n,,\n"])
        self.quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])

    def cell(self, name, value):
        if value is None or name in ("name", "sizes"):
            return value
        if name in ("count", "kg", "unit_price"):
            marks = {ord(","): self.gap, ord("."): "." if self.mark == "point" else ","}
            text = f"{abs(Decimal(str(value))):,f}".translate(marks)
            text = self.money.format(text) if name == "unit_price" else text
            return self.negative.format(text) if value < 0 else text
        formats = {"day": self.date, "at": self.time, "sent": f"{self.date} {self.time}{self.offset}"}
        if name in formats:
            return value.strftime(formats[name])
        if name == "took":
            return self.duration(value)
        return self.booleans[value] if name == "fast" else self.words(str(getattr(value, "value", value)))

    def text(self, rows):
        file = io.StringIO()
        writer = csv.writer(file, delimiter=self.delimiter, quoting=self.quoting)
        writer.writerow(self.words(name).lstrip() for name in rows[0])  # or it would be a space after each separator
        writer.writerows([self.cell(*each) for each in row.items()] for row in rows)
        return self.title + file.getvalue()


def test_any_combination_of_forms_gives_the_clean_rows_or_names_the_option_that_does(submit):
    asked = []
    for seed in range(examples(240)):
        rng = random.Random(seed)
        sheet, names = Spreadsheet(rng), rng.sample([*random_row(rng)], rng.choice([2, 4, 13]))
        rows = [{name: row[name] for name in names} for row in (random_row(rng) for _ in range(rng.choice([1, 4])))]
        text, options = sheet.text(rows), []
        while isinstance(found := submit(text, *options), str):
            named = re.search(r"line \d+: .*ambiguous; add (--\w+)", submit.err)
            assert named, (seed, text, found)
            assert named[1] not in options, (seed, text, found)
            options += [named[1], {"--decimal": sheet.mark, "--dates": sheet.order}[named[1]]]
        if sheet.mark == "comma" and sheet.gap == "." and sheet.delimiter == "," and not re.search(r"\d,\d", text):
            continue  # nothing tells these numbers from those of JSON
        assert repr(found) == repr(rows), (seed, text, options)
        asked += options[::2]
    assert asked.count("--dates") > 0
    assert len(asked) < seed / 2


@pytest.mark.parametrize(
    ("name", "cell", "value"),
    [
        ("count", '"1,234"', 1234),
        ("count", '"12,34,567"', 1234567),
        ("count", "１２", 12),  # noqa: RUF001  # full-width
        ("kg", "1.234", 1.234),
        ("kg", '"1,5E-3"', 0.0015),
        ("kg", "N/A", None),
        ("unit_price", '"12.345.678.901.234.567.890,10"', Decimal("12345678901234567890.10")),
        ("unit_price", "1_000", Decimal(1000)),
        ("unit_price", " $-   ", Decimal(0)),
        ("unit_price", "- €", Decimal(0)),
        ("grade", "12.0", 12),
        ("sizes", '" [""a  b""]"', ["a  b"]),
        ("stock", "SoldOut.", Stock.OUT),
        ("day", "2030-04-03 00:00:00", date(2030, 4, 3)),
        ("day", '"April 3rd, 2030"', date(2030, 4, 3)),
        ("day", "04/04/2030", date(2030, 4, 4)),
        ("at", "12 a.m.", time(0)),
        ("sent", "20300403T093000Z", datetime(2030, 4, 3, 9, 30, tzinfo=UTC)),
        ("sent", "2030-04-03 9:30 GMT+2", datetime(2030, 4, 3, 9, 30, tzinfo=timezone(timedelta(hours=2)))),
        ("sent", "2030-04-03", datetime.fromisoformat("2030-04-03T00:00")),
        ("took", '"-1 day, 23:00:00.5"', timedelta(hours=-1, seconds=0.5)),
        ("took", "26:00:00", timedelta(hours=26)),
        ("took", "1.5 hours", timedelta(minutes=90)),
        ("ref", f"{{{UUID(int=1)}}}", UUID(int=1)),
    ],
)
def test_a_cell_with_one_meaning_is_read(submit, name, cell, value):
    assert repr(submit(f"{name}\n{cell}")) == repr([{name: value}])


@pytest.mark.parametrize(
    ("text", "cause", "option", "last"),
    [
        ("day\n03/04/2030", "line 2: day is '03/04/2030': it is ambiguous", "--dates dmy", date(2030, 4, 3)),
        (
            "day\n04/13/2030\n03.04.2030",
            "line 3: day is '03.04.2030': it is ambiguous",
            "--dates mdy",
            date(2030, 3, 4),
        ),
        ("name;unit_price\na;1.234 €", "it is ambiguous", "--decimal comma", Decimal(1234)),
        ("name,kg\na,1\nb,2\nTotal weight,3", "looks like a totals row", "--skip-line 4", 2.0),
        ("name;unit_price\na;980\nb;1.250", "line 3: unit_price is '1.250'", "--decimal comma", Decimal(1250)),
        ("name;kg\na;1.250", "it is ambiguous", "--decimal point", 1.25),
        ("name\tkg\na\t1.250", "it is ambiguous", "--decimal comma", 1250.0),
        ("name,unit_price\na,1.250 €", "it is ambiguous", "--decimal comma", Decimal(1250)),
        ("name;took\na;1.250 s", "it is ambiguous", "--decimal comma", timedelta(seconds=1250)),
        ("name,kg\na,1\nTotal,7", "line 3: 'Total' looks like a totals row", "--skip-line 3", 1.0),
        ("name,kg\na,1\nTotal Energies,7", "--skip-line 3", "--keep-totals", 7.0),
        ("name,kg\na,1\nTotal:,7\nb,2", "totals row", "--skip-line 3", 2.0),
        ("name,kg\na,1\nSubtotal North,7\nb,2", "totals row", "--skip-line 3", 2.0),
        ("day\n47576", "line 2: day is '47576'", "--dates serial", date(2030, 4, 3)),
        ("sent\n47576.75", "day number", "--dates serial", datetime.fromisoformat("2030-04-03T18:00")),
        ('kg\n"1,234"', "line 2: kg is '1,234': it is ambiguous", "--decimal point", 1234.0),
        ("kg\n1,234", "line 2: the number of cells", "--decimal comma", 1.234),
        ("count\n1.234", "line 2: count is '1.234': it is ambiguous", "--decimal comma", 1234),
        ("kg\n15 kg", "line 2: kg is '15 kg'", "--unit kg=kg", 15.0),
        ("kg\n15%", "without '%'", "--unit kg=%", 15.0),
        ("took\n1:30", "line 2: took is '1:30': its unit is ambiguous", "--unit took=hours", timedelta(minutes=90)),
        ("took\n90", "its unit is ambiguous", "--unit took=seconds", timedelta(seconds=90)),
        ("Remarks,kg\nx,1", "line 1: there is no parameter 'Remarks'", "--skip-column Remarks", 1.0),
        (",kg\n0,1", "column 1 has no name", "--skip-column 1", 1.0),
        ("name,kg\na,1\nb,2\nTotal,3", "'Total' looks like a totals row", "--skip-line 4", 2.0),
        ("day,kg\n2030-01-01,1\nTotal,1", "looks like a totals row", "--skip-line 3", 1.0),
        ('name,kg\n"a\nb",kilos\nc,2', "line 2: kg is 'kilos'", "--skip-line 2", 2.0),
    ],
)
def test_what_is_ambiguous_or_extra_is_refused_with_an_option_that_settles_it(submit, text, cause, option, last):
    error = submit(text)
    assert cause in error
    assert option in error
    assert [*submit(text, *option.split())[-1].values()][-1] == last


@pytest.mark.parametrize(
    ("text", "options", "error"),
    [
        (
            "day\n13/04/2030\n04/13/2030",
            "",
            "line 3: day is '04/13/2030': the order of day and month differs from that of '13/04/2030' in line 2",
        ),
        ("kg;unit_price\n1.5;1\n1;2,5", "", "line 3: unit_price is '2,5': the decimal mark differs"),
        ("kg\n1.5", "--decimal comma", "differs from that of --decimal comma"),
        ("unit_price\n$1\n€2", "", "the currency of unit_price differs"),
        ("kg\n10²", "", "kg is '10²'"),
        ("unit_price\nInfinity", "", "line 2: unit_price is 'Infinity': expected a finite number"),
        ("unit_price\n-inf", "", "expected a finite number"),
        ("unit_price\nNaN", "", "expected a finite number"),
        ("name,kg\na,1\nNorth Total,1\nb,2\nc,3\nTotal South,5\nd,1", "--skip-line 3", "add --skip-line 6"),
        ("name,day\na,03/04/2030\nTotal,\nb,13/04/2030", "", "line 3: 'Total' looks like a totals row"),
        ("grade\nA-", "", "expected one of"),
        ("day\n31/04/2030", "", "line 2: day is '31/04/2030'"),
        ("day\n2030-04-03 10:00", "", "line 2: day is"),
        ("sent\n2030-04-03 10:00 CST", "", "write its offset"),
        ("day,count\n03/04/2030,x\n13/04/2030,1", "", "line 2: count is 'x'"),
        ("kg,KG\n1,2", "", "both mean kg"),
        ("kg\n1", "--skip-line 3", "ends with line 2"),
        ("kg\n1", "--skip-column kilos", "there is no such column"),
        ("kg\n1", "--unit name=m", "--unit takes COLUMN=UNIT"),
    ],
)
def test_conflicts_and_options_that_do_not_apply_are_errors(submit, text, options, error):
    assert error in submit(text, *options.split())


def test_a_later_row_settles_earlier_ones(submit):
    rows = submit("day;kg\n03/04/2030;1\n13/04/2030;1.234\n05/04/2030;2,5")
    assert [(row["day"].day, row["kg"]) for row in rows] == [(3, 1), (13, 1234), (5, 2.5)]


def test_what_is_left_out_is_said(submit):
    assert submit("```csv\nOrders\nName;Kg (net)\na;1.5\n```") == [{"name": "a", "kg": 1.5}]
    assert "above the header in line 3" in submit.err


def test_a_name_that_begins_with_total_is_a_task_among_others(submit):
    assert [row["kg"] for row in submit("name,kg\na,1\nTotal Energies,7\nb,2")] == [1, 7, 2]


def test_a_decimal_in_json_lines_must_be_finite(submit):
    assert "expected a finite number" in submit('{"unit_price": "Infinity"}', form="jsonl")


def test_without_a_worker_a_title_and_the_form_of_dates_are_not_guessed(submit):
    assert "if line 1 is a title, add --skip-line 1" in submit("Orders,\nname,day\na,b", name="other")
    assert submit("Orders,\nname\na", "--skip-line", "1", name="other") == [{"name": "a"}]
    with pytest.raises(GiveUp, match="no parameter 'Name'"):
        submit("Name\na", name="other")
    assert "'Name' is sent under exactly this name" in submit.err
    assert "start a worker" in submit("day\n03/04/2030", "--dates", "dmy", name="other")


@pytest.mark.parametrize("form", ["json", "jsonl"])
def test_json_has_the_same_spellings(submit, form):
    row = {"Name": " 1,5", "count": 12.0, "kg": "1,5", "grade": "12", "day": "3.4.2030", "fast": "Yes", "extra": 1}
    assert "add --dates dmy" in submit(json.dumps(row), "--skip-column", "extra", form=form)
    clean = {"name": " 1,5", "count": 12, "kg": 1.5, "grade": 12, "day": date(2030, 4, 3), "fast": True}
    assert repr(submit(json.dumps(row), "--skip-column", "extra", "--dates", "dmy", form=form)) == repr([clean])


def test_rows_that_wait_for_a_later_one_are_not_kept_in_memory():
    file = io.BytesIO(b"day,name\n" + (b"03/04/2030," + b"x" * 10_000 + b"\n") * 500 + b"13/04/2030,x")
    cleaner = RowCleaner({"day": {"date"}, "name": {"str"}}, {}, ReadOptions({}, {}, None, None, (), (), None))
    tracemalloc.start()
    try:
        assert sum(row["day"] == "2030-04-03" for row in cleaner.csv(RowReader(file, "rows", None))) == 500
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()
