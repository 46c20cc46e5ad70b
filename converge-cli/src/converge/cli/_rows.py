"""Reading JSON Lines and CSV, one row at a time."""

from __future__ import annotations

import csv
import json
import re
from collections import Counter
from itertools import chain, islice
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING, Final

import click

from converge.core.plain import parse_json
from converge.core.text import read_lines

if TYPE_CHECKING:
    from collections.abc import Iterator

    from converge.core.plain import Plain

__all__ = ["RowReader"]

_MAX_CHARACTERS: Final = 2**24
_CHECKED_ON_ARRIVAL: Final = 10_000
_MAX_PIPED_LINES: Final = 2**20
_MAX_PIPED_CHARACTERS: Final = 2**30
_MAY_BE_THOUSANDS: Final = re.compile(r"\s*-?[1-9]\d{0,2}\.\d{3}\s*")
_DELIMITERS: Final = ",;\t|"


class RowReader:
    """Reads the rows of `file`, and skips blank lines. Raises `ValueError` for the row that begins at `line`.

    `line` is 0 if the error names the `source` itself. A pipe may never end, so its size is limited.
    """

    def __init__(self, file: IO[bytes], source: str, encoding: str | None) -> None:
        self._file, self._source, self._encoding = file, source, encoding
        self.line = 0
        self._is_in_row = False

    def json_lines(self) -> Iterator[dict[str, Plain]]:
        """Yield the JSON object of each line."""
        for text in self._lines():
            try:
                row = parse_json(text, as_object=True)
            except json.JSONDecodeError as error:
                reason = f"{error.msg}, column {error.pos + 1}"
                raise ValueError(f"not JSON ({reason}); write one object on each line") from None
            if not isinstance(row, dict):
                raise ValueError(f'expected an object such as {{"a": 2, "b": 3}}, not {text.strip():.40}')
            yield row
            self._is_in_row = False

    def csv(self) -> Iterator[dict[str, str]]:
        """Yield the cells of each row as text, by the names in the first row."""
        lines = self._lines()
        if (first := next(lines, None)) is None:
            return
        delimiter = max(_DELIMITERS, key=re.sub(r'"[^"]*"', "", first).count)
        if first.strip() == f"sep={delimiter}":  # Excel's declaration
            first = ""
        is_spaced = 0 < first.count(delimiter) == first.count(f"{delimiter} ")
        records = self._records(chain([first], lines), delimiter, is_spaced=is_spaced)
        names = [name.strip() for name in next(records, [])]
        _check_distinct([name for name in names if name])
        header_line, may_warn = self.line, delimiter == ";"
        for cells in records:
            if any(names[len(cells) :]) or any(cells[len(names) :]):
                raise ValueError(
                    f"the number of cells is {len(cells)}, but {len(names)} in the header (line {header_line}); "
                    f"the header must come first, and a cell with {delimiter!r} needs quotes"
                )
            if len(names) > 1 and cells == names:
                raise ValueError("this repeats the header; remove it")
            for number, (name, cell) in enumerate(zip(names, cells, strict=False), 1):
                if cell and not name:
                    raise ValueError(f"column {number} has no name in the header (line {header_line})")
                if may_warn and _MAY_BE_THOUSANDS.fullmatch(cell):
                    may_warn = False
                    click.echo(f"Warning: line {self.line}: the point in {cell!r} does not mark thousands.", err=True)
            yield {name: cell for name, cell in zip(names, cells, strict=False) if name}

    def _records(self, lines: Iterator[str], delimiter: str, *, is_spaced: bool) -> Iterator[list[str]]:
        csv.field_size_limit(_MAX_CHARACTERS)
        empty = 0
        try:
            for cells in csv.reader(lines, delimiter=delimiter, skipinitialspace=is_spaced, strict=True):
                if any(cells) or len(cells) == 1:
                    yield cells
                elif cells:
                    empty += 1
                self._is_in_row = False
        except csv.Error as error:
            raise ValueError(f"not CSV ({error}); check its quotes") from None
        if empty:
            click.echo(f"Warning: skipped rows whose cells are all empty: {empty}.", err=True)

    def _lines(self) -> Iterator[str]:
        for number, line in enumerate(self._decoded_lines(), 1):
            text = line
            if not self._is_in_row:
                self.line = number
                text = line.removeprefix("\ufeff")  # of the next file, after `cat`
                self._is_in_row = bool(text.strip())
            if self._is_in_row:
                yield text

    def _decoded_lines(self) -> Iterator[str]:
        lines = read_lines(self._file, name=self._source, encoding=self._encoding, limit=_MAX_CHARACTERS)
        try:
            if self._file.seekable():
                yield from lines
                return
            lines = self._limited(lines)
            yield from islice(lines, _CHECKED_ON_ARRIVAL)
            # Checking a row takes far longer than copying it, so this finds out sooner that a pipe never ends.
            with TemporaryFile("w+", encoding="utf-8", newline="") as rest:
                rest.writelines(lines)
                rest.seek(0)
                yield from rest
        except ValueError as error:
            self.line = 0
            hint = ", or add an --encoding, such as cp1252" if "UTF-8" in str(error) else ""
            raise ValueError(f"{error}{hint}") from None

    def _limited(self, lines: Iterator[str]) -> Iterator[str]:
        size = 0
        for number, line in enumerate(lines, 1):
            size += len(line)
            if number > _MAX_PIPED_LINES or size > _MAX_PIPED_CHARACTERS:
                limit = f"{_MAX_PIPED_LINES:,} lines or {_MAX_PIPED_CHARACTERS:,} characters"
                raise ValueError(f"{self._source} has more than {limit}; save the rows to a file, and pass @FILE")
            yield line


def _check_distinct(names: list[str]) -> None:
    for name, count in Counter(names).items():
        if count > 1:
            raise ValueError(f"the name {name!r:.60} appears {count} times")
