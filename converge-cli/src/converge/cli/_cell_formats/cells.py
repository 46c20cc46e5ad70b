"""Reading the values of one column by the kinds that its parameter takes."""

import re
import unicodedata
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final
lazy from collections.abc import Collection, Iterator

from converge.cli._cell_formats.conventions import DECIMAL_MARK
from converge.cli._cell_formats.numbers import read_number
from converge.cli._cell_formats.times import read_date, read_datetime, read_duration, read_time
from converge.core.plain import MAX_INT, parse_json
lazy from converge.cli._cell_formats.conventions import Conventions
lazy from converge.core.plain import Plain

NUMBERS: Final = frozenset({"int", "float", "decimal"})

_UNTOUCHED: Final = frozenset({"str", "bytes", "any", "json"})
_MAX_LENGTH: Final = 1_000
_TIME: Final = r"\d\d:\d\d:\d\d(?:\.\d+)?(?:[Zz]|[-+]\d\d:?\d\d)?"
_STANDARD: Final = {
    **dict.fromkeys(NUMBERS, r"-?\d+"),
    "bool": "true|false",
    "date": r"\d{4}-\d\d-\d\d",
    "time": _TIME,
    "datetime": rf"\d{{4}}-\d\d-\d\d[Tt ]{_TIME}",
    "timedelta": r"[-+]?[Pp][\d.DTHMSdthms]+",
    "uuid": r"[\da-fA-F-]{32,36}",
}
_WITH_POINT: Final = re.compile(r"-?[0-9]+\.[0-9]+")
# Not NFKC, which would make 102 of 10²
_TO_ASCII: Final = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)} | str.maketrans(
    "\u2212\u2013\u2011\u2019\xa0\u2009\u202f\u3000", "---'    "
)
_TRUE: Final = "true yes 1 t y on 1.0 wahr ja vrai oui verdadero sí si vero verdadeiro sim waar"
_FALSE: Final = "false no 0 f n off 0.0 falsch nein faux non falso não onwaar nee"
_BOOLEANS: Final = dict.fromkeys(_TRUE.split(), "true") | dict.fromkeys(_FALSE.split(), "false")
_NOTHING: Final = frozenset({"null", "none", "n/a", "na", "-", "—", "\\n"})
_GAPS: Final = re.compile(r"(?<=[^\W\d])[\s_-]+(?=[^\W\d])|(?<!\d)[\s_]+|[\s_]+(?!\d)|(?<=[^\W\d])[.:?]$")


def fold(text: str) -> str:
    """Return a name without what people vary: case, the gaps between its words, and a final period."""
    return _GAPS.sub("", unicodedata.normalize("NFKC", text).casefold().strip())


def only_match(names: Collection[str]) -> dict[str, str]:
    """Return `names` by their folded forms, without those that share one."""
    found: dict[str, list[str]] = {}
    for name in names:
        found.setdefault(fold(name), []).append(name)
    return {folded: each[0] for folded, each in found.items() if len(each) == 1}


class Column:
    """Rewrites the values for the parameter `name`, which takes these `kinds` and `choices`.

    A value that it does not know stays as it is, for the check of the row to name.
    """

    def __init__(
        self, name: str, kinds: set[str], choices: Collection[Plain], unit: str | None, conventions: Conventions
    ) -> None:
        self.name = name
        self.kinds = kinds
        self.is_text = not kinds.isdisjoint(_UNTOUCHED)
        self._choices = {str(each): each for each in choices}
        self._folded_choices = only_match(self._choices)
        self._unit = unit
        self._conventions = conventions
        self._has_fractions = not kinds.isdisjoint(("float", "decimal"))
        self._takes_json = not kinds.isdisjoint(("list", "dict", "object"))
        standard = "|".join(["", *(_STANDARD[kind] for kind in kinds & _STANDARD.keys())])
        self._is_standard = re.compile(standard, re.ASCII).fullmatch

    def read_cell(self, text: str) -> str:
        """Return `text` in its standard form. Raises `Undecided`, or `ValueError` if it is ambiguous."""
        if self.is_text or self._is_standard(text) or text in self._choices or len(text) > _MAX_LENGTH:
            return text
        if self._takes_json and text.lstrip().startswith(("[", "{")):
            return text
        is_known = self._has_fractions and self._conventions.answers.get(DECIMAL_MARK) == "point"
        if is_known and _WITH_POINT.fullmatch(text):
            return text
        bare = " ".join(text.translate(_TO_ASCII).split())
        try:
            return next((each for each in self._candidate_readings(bare) if each is not None), text)
        except ValueError as error:
            raise ValueError(f"{self.name} is {text!r:.60}: {error}") from None

    def read_json(self, value: Any) -> Any:  # noqa: ANN401  # JSON
        """Like `read_cell` for a value of JSON, where a number may be in quotes, or be whole and have a point."""
        if self.is_text:
            return value
        if isinstance(value, float | Decimal) and "int" in self.kinds and not self._has_fractions:
            return int(value) if -MAX_INT <= value <= MAX_INT and value == int(value) else value
        if not isinstance(value, str) or not value or self._choices.get(value) == value:
            return value
        if (text := self.read_cell(value)) in self._choices:
            return self._choices[text]
        if not text and "none" in self.kinds:
            return None
        if "decimal" not in self.kinds and not self.kinds.isdisjoint(("int", "float", "bool")):
            with suppress(ValueError):
                if isinstance(parsed := parse_json(text), int | float):
                    return parsed
        return text or value

    def _candidate_readings(self, text: str) -> Iterator[str | None]:
        kinds = self.kinds
        conventions = self._conventions
        if self._is_standard(text):
            yield text
        if self._choices:
            yield self._folded_choices.get(fold(text))
        if kinds <= {"choice", "none"} and (found := re.fullmatch(r"(-?\d+)[.,]00?", text)):
            yield found[1] if type(self._choices.get(found[1])) is int else None
        if "none" in kinds and text.lower() in _NOTHING:
            yield ""
        if not kinds.isdisjoint(NUMBERS):
            yield read_number(text, conventions, column=self.name, unit=self._unit, is_whole=not self._has_fractions)
        if "bool" in kinds:
            yield _BOOLEANS.get(text.lower().removesuffix("."))
        if "uuid" in kinds and (found := re.fullmatch(r"\{(.*)\}|urn:uuid:(.*)", text)):
            yield found[1] or found[2]
        if "time" in kinds:
            yield read_time(text)
        if "date" in kinds:
            yield read_date(text, conventions, may_have_midnight="datetime" not in kinds)
        if "datetime" in kinds:
            yield read_datetime(text, conventions)
        if "timedelta" in kinds:
            yield read_duration(text, conventions, column=self.name, unit=self._unit)
