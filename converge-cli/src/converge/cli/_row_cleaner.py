"""Fitting the rows of a file to the parameters of a function: their names, and how their values are written."""

import math
import pickle
import re
import shlex
from tempfile import TemporaryFile
from typing import Any, Final, NamedTuple
lazy from collections.abc import Collection, Iterator, Mapping

import click

from converge.cli._cell_formats.cells import NUMBERS, Column, fold, only_match
from converge.cli._cell_formats.conventions import Conventions, Undecided
from converge.cli._rows import is_only_for_totals
from converge.core.text import did_you_mean
lazy from converge.cli._rows import RowReader
lazy from converge.core.plain import Plain

type _Row = dict[str, Any]

_UNIT_IN_NAME: Final = re.compile(r"\([^()]*\)$|\[[^\[\]]*\]$")


class ReadOptions(NamedTuple):
    """The options of `converge submit` that say how a file is read."""

    types: Mapping[str, str]
    units: Mapping[str, str]
    decimal: str | None
    dates: str | None
    skip_columns: Collection[str]
    skip_lines: Collection[int]
    encoding: str | None
    keeps_totals: bool = False


class RowCleaner:
    """Rewrites the rows of one file for a function, whose `parameters` are None if they are not known.

    Raises `ValueError` for an option that cannot be applied.
    """

    def __init__(
        self,
        parameters: Mapping[str, set[str]] | None,
        choices: Mapping[str, Collection[Plain]],
        options: ReadOptions,
    ) -> None:
        self._parameters = parameters
        self._folded = only_match(parameters or ())
        self._skipped = {fold(name): name for name in options.skip_columns}
        self._keeps_totals = options.keeps_totals
        self._conventions = Conventions(decimal=options.decimal, dates=options.dates)
        self.types = {self.parameter_of(name) or name: kind for name, kind in options.types.items()}
        units = {self.parameter_of(name) or name: unit for name, unit in options.units.items()}
        kinds = {**(parameters or {})} | {name: {kind} for name, kind in self.types.items()}
        self._columns = {
            name: Column(
                name, each, () if name in self.types else choices.get(name, ()), units.get(name), self._conventions
            )
            for name, each in kinds.items()
        }
        typed = {name for name, column in self._columns.items() if not column.is_text}
        for name, unit in units.items():
            if not unit or name not in typed or kinds[name].isdisjoint({*NUMBERS, "timedelta"}):
                raise ValueError(f"--unit takes COLUMN=UNIT for a column of numbers or durations, not {name}={unit}")
        if parameters is None and (options.dates or (options.decimal and not typed)):
            raise ValueError("--dates and --decimal need the types of the parameters; start a worker for the function")

    def parameter_of(self, name: str) -> str | None:
        """Return the only parameter that a column of this name can mean, or None."""
        if name in (self._parameters or ()):
            return name
        return self._folded.get(fold(name)) or self._folded.get(fold(_UNIT_IN_NAME.sub("", name)))

    def csv(self, reader: RowReader) -> Iterator[_Row]:
        """Yield the rows of CSV. Raises `ValueError` for the row at `reader.line`."""
        names = reader.csv_header(self._parameters or (), self.parameter_of)
        self._conventions.delimiter = reader.delimiter
        if self._parameters is None and (typed := [name for name in names if name != name.lower() or " " in name]):
            advice = "start a worker first, so that it is matched to a parameter"
            click.echo(f"Warning: the column {typed[0]!r:.60} is sent under exactly this name; {advice}.", err=True)
        numbers = [str(number) for number in range(1, len(names) + 1)]
        for folded, name in self._skipped.items():
            if names and folded not in {*numbers, *map(fold, names)}:
                raise ValueError(f"--skip-column {name}: there is no such column.{did_you_mean(name, names)}")
        by_number = self._skipped.keys() - map(fold, names)
        kept = [
            None if fold(name) in self._skipped or number in by_number else name
            for number, name in zip(numbers, names, strict=True)
        ]
        rows = self._in_order(reader, self._rows_by_parameter(reader, kept), as_text=True)
        amounts = [name for name, column in self._columns.items() if column.kinds & NUMBERS]
        yield from rows if self._keeps_totals else _refusing_totals(reader, rows, amounts)

    def json_lines(self, reader: RowReader) -> Iterator[_Row]:
        """Like `csv` for JSON Lines."""
        return self._in_order(reader, map(self._rename_to_parameters, reader.json_lines()), as_text=False)

    def json(self, row: _Row) -> _Row:
        """Return the inputs of a single task. Unknown names stay, for the worker to refuse."""
        row = self._rename_to_parameters(row, is_strict=False)
        self._learn_conventions(row, as_text=False)
        self._conventions.is_complete = True
        return self._read(row, as_text=False)

    def _rows_by_parameter(self, reader: RowReader, names: list[str | None]) -> Iterator[_Row]:
        parameters: list[str | None] = []
        for cells in reader.csv_rows(names):
            if not parameters:  # a header without rows is not checked
                line = reader.line
                reader.line = reader.header_line
                found = self._parameters_of([name for name in names if name], is_strict=True)
                parameters = [found.get(name or "") for name in names]
                reader.line = line
            yield {name: cell for name, cell in zip(parameters, cells, strict=False) if name}

    def _rename_to_parameters(self, row: _Row, *, is_strict: bool = True) -> _Row:
        if self._skipped:
            row = {name: value for name, value in row.items() if fold(name) not in self._skipped}
        if self._parameters is None or row.keys() <= self._parameters.keys():
            return row
        return {parameter: row[name] for name, parameter in self._parameters_of(row, is_strict=is_strict).items()}

    def _parameters_of(self, names: Collection[str], *, is_strict: bool) -> dict[str, str]:
        found = {name: self.parameter_of(name) or name for name in names}
        known = self._parameters
        if is_strict and known is not None and (extra := [name for name in names if found[name] not in known]):
            options = " ".join(f"--skip-column {shlex.quote(name):.80}" for name in extra[:20])
            raise ValueError(
                f"there is no parameter {extra[0]!r:.60}; it takes {', '.join(known) or 'none'}."
                f"{did_you_mean(extra[0], known)} To leave out what it does not take, add {options}"
            )
        by_parameter: dict[str, str] = {}
        for name, parameter in found.items():
            if (first := by_parameter.setdefault(parameter, name)) != name:
                raise ValueError(f"{first!r:.60} and {name!r:.60} both mean {parameter}; remove or rename one")
        return found

    def _in_order(self, reader: RowReader, rows: Iterator[_Row], *, as_text: bool) -> Iterator[_Row]:
        """Yield the converted `rows` in their order. An ambiguous row waits until later ones show how to read it."""
        for row in rows:
            self._conventions.line = reader.line
            try:
                clean = self._read(row, as_text=as_text)
            except Undecided:
                yield from self._when_decided(reader, row, rows, as_text=as_text)
            else:
                yield clean

    def _when_decided(self, reader: RowReader, first: _Row, rows: Iterator[_Row], *, as_text: bool) -> Iterator[_Row]:
        """Keep rows in a temporary file until later ones have shown how they are read, and then yield them."""
        conventions = self._conventions
        count = 0
        row: _Row | None = first
        with TemporaryFile() as held:
            while row is not None:
                conventions.line = reader.line
                self._learn_conventions(row, as_text=as_text)
                pickle.dump((reader.line, row), held)
                count += 1
                if not conventions.open:
                    break
                row = next(rows, None)
            conventions.is_complete = row is None
            held.seek(0)
            for _ in range(count):
                reader.line, earlier = pickle.load(held)  # noqa: S301  # written above
                conventions.line = reader.line
                yield self._read(earlier, as_text=as_text)

    def _read(self, row: _Row, *, as_text: bool) -> _Row:
        read = Column.read_cell if as_text else Column.read_json
        columns = self._columns
        return {name: read(columns[name], value) if name in columns else value for name, value in row.items()}

    def _learn_conventions(self, row: _Row, *, as_text: bool) -> None:
        read = Column.read_cell if as_text else Column.read_json
        columns = self._columns
        for name, value in row.items():
            try:
                if name in columns:
                    read(columns[name], value)
            except Undecided:
                continue


def _refusing_totals(reader: RowReader, rows: Iterator[_Row], amounts: list[str]) -> Iterator[_Row]:
    """Yield `rows`, and raise `ValueError` at one that may be a total. `amounts` names the columns of numbers.

    A label such as "Total Energies" may be a name. It counts only in the last row, or beside a sum of the rows above.
    """
    sums = dict.fromkeys(amounts, 0.0)
    line = 0
    for row in rows:
        # A row that was left out may be the subtotal of the group before.
        if reader.has_skipped_after(line):
            sums = dict.fromkeys(amounts, 0.0)
        line = reader.line
        numbers = {name: _number_or_zero(row.get(name)) for name in amounts}
        if (label := reader.total_labels.get(line)) is not None:
            has_sum = any(number and math.isclose(number, sums[name]) for name, number in numbers.items())
            if has_sum or is_only_for_totals(label):
                raise _total_error(label, line)
        for name, number in numbers.items():
            sums[name] += number
        yield row
    if (label := reader.total_labels.get(line)) is not None:
        reader.line = line
        raise _total_error(label, line)


def _total_error(label: str, line: int) -> ValueError:
    return ValueError(
        f"{label!r:.60} looks like a totals row; to leave it out, add --skip-line {line}. "
        "If all such rows are tasks, add --keep-totals"
    )


def _number_or_zero(text: str | None) -> float:
    try:
        return float(text) if text else 0.0
    except ValueError:
        return 0.0
