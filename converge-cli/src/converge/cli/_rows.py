"""Reading JSON Lines and CSV, one row at a time."""

from __future__ import annotations

import codecs
import csv
import io
import json
import math
import re
from collections import Counter
from itertools import chain
from typing import IO, TYPE_CHECKING, Any, Final

import click

from converge.core.plain import from_json

if TYPE_CHECKING:
    from collections.abc import Iterator

    from converge.core.plain import Plain

__all__ = ["RowReader"]

_MAX_CHARACTERS: Final = 2**24
_NOT_TEXT: Final = re.compile("[\udc80-\udcff]")
_MAY_BE_THOUSANDS: Final = re.compile(r"\s*-?[1-9]\d{0,2}\.\d{3}\s*")
_DELIMITERS: Final = ",;\t|"


class RowReader:
    """Reads the rows of `file`, and skips blank lines. Raises `ValueError` for the row that begins at `line`.

    Without an `encoding`, the file is UTF-8, or UTF-16 with a byte order mark.
    """

    def __init__(self, file: IO[bytes], encoding: str | None) -> None:
        self._file, self._encoding = file, encoding
        self.line = 0
        self._lines_read = 0
        self._is_in_row = False

    def json_lines(self) -> Iterator[dict[str, Plain]]:
        """Yield the JSON object of each line."""
        decoder = json.JSONDecoder(object_pairs_hook=_object, parse_float=_finite)
        for text in self._lines():
            try:
                row = from_json(decoder.decode(text))
            except json.JSONDecodeError as error:
                reason = f"{error.msg}, column {error.pos + 1}"
                raise ValueError(f"not JSON ({reason}); write one object on each line") from None
            except RecursionError:
                raise ValueError("nested too deeply") from None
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
        file: Any = self._file
        is_wide = file.peek(2).startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        encoding = self._encoding or ("utf-16" if is_wide else "utf-8")
        with io.TextIOWrapper(file, encoding, "surrogateescape", newline="") as stream:
            while text := stream.readline(_MAX_CHARACTERS + 1):
                self._lines_read += 1
                if not self._is_in_row:
                    self.line = self._lines_read
                if len(text) > _MAX_CHARACTERS:
                    raise ValueError(f"longer than {_MAX_CHARACTERS:,} characters")
                if "\0" in text:
                    raise ValueError("it has a NUL character; remove that or, for UTF-16, add --encoding utf-16-le")
                if _NOT_TEXT.search(text):
                    raise ValueError(f"not {encoding} text; save it as UTF-8, or add an --encoding, such as cp1252")
                if not self._is_in_row:
                    text = text.removeprefix("\ufeff")
                    self._is_in_row = bool(text.strip())
                if self._is_in_row:
                    yield text


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        _check_distinct([name for name, _ in pairs])
    return found


def _check_distinct(names: list[str]) -> None:
    for name, count in Counter(names).items():
        if count > 1:
            raise ValueError(f"the name {name!r:.60} appears {count} times")


def _finite(text: str) -> float:
    if not math.isfinite(number := float(text)):
        raise ValueError(f"a float cannot hold {text:.40}")
    return number
