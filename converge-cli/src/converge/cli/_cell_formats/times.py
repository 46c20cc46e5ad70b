"""Dates, times of day and durations, rewritten as ISO 8601. Each function returns None for what it does not know.

Lenient parsers such as dateutil's fill in missing parts and swap day and month to fit; these functions never guess.
"""

import re
import shlex
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Final

from converge.cli._cell_formats.conventions import DATE_ORDER
from converge.cli._cell_formats.numbers import read_digits
lazy from converge.cli._cell_formats.conventions import Conventions

SECONDS: Final = {
    name: Decimal(seconds)
    for seconds, names in {
        "0.001": "ms millisecond milliseconds",
        "1": "s sec secs second seconds",
        "60": "m min mins minute minutes",
        "3600": "h hr hrs hour hours",
        "86400": "d day days",
        "604800": "w week weeks",
    }.items()
    for name in names.split()
}
"""The length of each unit of time, by its names."""

_MONTH_NAMES: Final = "january february march april may june july august september october november december"
_MONTHS: Final = {"sept": 9} | {
    spelling: number for number, name in enumerate(_MONTH_NAMES.split(), 1) for spelling in (name, name[:3])
}
_WEEKDAY: Final = re.compile(r"^(?:mon|tues?|wed(?:nes)?|thu(?:rs?)?|fri|sat(?:ur)?|sun)(?:day)?\.?,? ")
_DAY_FIRST: Final = re.compile(r"(?P<day>\d\d?)(?:st|nd|rd|th|\.)?[-/ ]?(?P<month>[a-z]+)\.?,?[-/ ]?(?P<year>\d{2,4})")
_MONTH_FIRST: Final = re.compile(
    r"(?P<month>[a-z]+)\.?[-/ ](?P<day>\d\d?)(?:st|nd|rd|th)?(?:, ?|[-/ ])(?P<year>\d{2,4})"
)
_YEAR_FIRST: Final = re.compile(r"(\d{4})(?:[-/年]|\. ?)(\d\d?)(?:[-/月]|\. ?)(\d\d?)[.日]?|(\d{4})(\d\d)(\d\d)")
_NUMERIC: Final = re.compile(r"(\d\d?)([-/]|\. ?)(\d\d?)\2(\d{4}|\d\d)")
_SERIAL: Final = re.compile(r"([1-9]\d{2,5})(?:[.,](\d+))?")
_EPOCHS: Final = {"serial": date(1899, 12, 30), "serial1904": date(1904, 1, 1)}  # the date systems of ECMA-376
_TIME: Final = re.compile(
    r"(?P<hour>\d\d?)(?:[:h](?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?"
    r" ?(?:(?P<half>[ap])\.?m\.?)?"
    r" ?(?P<utc>z|utc|gmt)? ?(?:(?P<sign>[-+])(?P<hours>\d\d?)(?::?(?P<minutes>\d\d))?)?(?P<zone> [a-z]{2,5})?"
)
_DATE_AND_TIME: Final = re.compile(r"(.*?[\d日]\.?)(?:t|,? (?:at )?)(\d\d?(?:[:h]\d\d| ?[ap]\.?m).*)")
_COMPACT: Final = re.compile(r"^(\d{8}t\d\d)(\d\d)(\d\d)")
_CLOCK: Final = re.compile(r"(?:(-?\d+) ?(?:d|days?),? \+?|(-))?(\d+):([0-5]\d)(?::([0-5]\d))?([.,]\d+)?")
_AMOUNT: Final = re.compile(r"(\d+(?:[.,]\d+)*) ?([a-z]+)(?:,? and |, | ?)")


def read_date(text: str, conventions: Conventions, *, may_have_midnight: bool = True) -> str | None:
    """Read a date. Raises `ValueError` or `Undecided` if it has several readings."""
    text = text.lower()
    if may_have_midnight and (found := _DATE_AND_TIME.fullmatch(text)) and read_time(found[2]) == "00:00:00":
        text = found[1]
    if (found := _SERIAL.fullmatch(text)) and not int(found[2] or 0):
        return _from_serial(found, conventions).date().isoformat()
    if (parts := _parts_of_date(_WEEKDAY.sub("", text), conventions)) is None:
        return None
    year, month, day = parts
    if len(year) == 2:
        year = ("20" if int(year) < 69 else "19") + year  # as POSIX has it
    return date(int(year), int(month), int(day)).isoformat() if len(year) == 4 else None


def _parts_of_date(text: str, conventions: Conventions) -> tuple[str, ...] | None:
    """Return year, month and day."""
    if found := _YEAR_FIRST.fullmatch(text):
        return tuple(filter(None, found.groups()))
    if (found := _DAY_FIRST.fullmatch(text) or _MONTH_FIRST.fullmatch(text)) and found["month"] in _MONTHS:
        year = found["year"]
        day = found["day"]
        if len(year) == 2 and _order_with_short_year(conventions) == "ymd" and found.re is _DAY_FIRST:
            year, day = day, year
        return year, str(_MONTHS[found["month"]]), day
    if (found := _NUMERIC.fullmatch(text)) is None:
        return None
    first, _, second, last = found.groups()
    if len(last) == 2 and _order_with_short_year(conventions) == "ymd":
        return first, second, last
    if int(first) == int(second) or min(int(first), int(second)) > 12:
        return last, first, second
    if max(int(first), int(second)) > 12:
        conventions.note(DATE_ORDER, "dmy" if int(first) > 12 else "mdy", text)
    order = conventions.ask(DATE_ORDER)
    is_unusual = order == "mdy" and f"{first}." in text and conventions.dates is None  # points suggest the day first
    if order not in ("dmy", "mdy") or (is_unusual and int(second) <= 12):
        raise ValueError("it is ambiguous; add --dates dmy if the day comes first, or --dates mdy if the month does")
    return (last, second, first) if order == "dmy" else (last, first, second)


def _order_with_short_year(conventions: Conventions) -> str:
    if conventions.dates is None or conventions.dates in _EPOCHS:
        raise ValueError("a year of two digits is ambiguous; add --dates dmy (or mdy, ymd) to read it as 1969 to 2068")
    return conventions.dates


def _from_serial(found: re.Match[str], conventions: Conventions) -> datetime:
    if conventions.dates not in _EPOCHS:
        raise ValueError(
            "expected a date; if this is a spreadsheet's day number, add --dates serial (or serial1904 for that system)"
        )
    seconds = round(Decimal(f"0.{found[2] or 0}") * SECONDS["day"])
    start = datetime.combine(_EPOCHS[conventions.dates], datetime.min.time())
    return start + timedelta(days=int(found[1]), seconds=seconds)


def read_time(text: str) -> str | None:
    """Read a time of day, with its offset if it has one. Raises `ValueError` for the name of a time zone."""
    if (found := _TIME.fullmatch(text.lower())) is None or not (found["minute"] or found["half"]):
        return None
    if found["zone"] and not found["sign"]:
        raise ValueError("the name of a time zone is ambiguous; write its offset, such as +01:00")
    hour = int(found["hour"])
    if found["half"]:
        if not 1 <= hour <= 12:
            return None
        hour = hour % 12 + (12 if found["half"] == "p" else 0)
    fraction = (found["fraction"] or "").rstrip("0")
    offset = "Z" if found["utc"] else ""
    if found["sign"]:
        offset = f"{found['sign']}{int(found['hours']):02}:{found['minutes'] or '00'}"
    return f"{hour:02}:{found['minute'] or '00'}:{found['second'] or '00'}{fraction and '.'}{fraction}{offset}"


def read_datetime(text: str, conventions: Conventions) -> str | None:
    """Read a date with a time, which is midnight if it is left out. Raises like `read_date` and `read_time`."""
    if serial := _SERIAL.fullmatch(text):
        return _from_serial(serial, conventions).isoformat()
    found = _DATE_AND_TIME.fullmatch(_COMPACT.sub(r"\1:\2:\3", text.lower()))
    day = read_date(found[1] if found else text, conventions, may_have_midnight=False)
    time = read_time(found[2]) if found else "00:00:00"
    return f"{day}T{time}" if day and time else None


def read_duration(text: str, conventions: Conventions, *, column: str, unit: str | None) -> str | None:
    """Read a duration. `unit` is that of the first number in `90` or `1:30`, which raise `ValueError` without it."""
    text = re.sub(r"^p(\d+w)$", r"\1", text.lower())
    if found := _CLOCK.fullmatch(text):
        days, minus, first, second, third, fraction = found.groups("")
        size = SECONDS["hour"] if third else _size_of(unit, column, ("hours", "minutes"))
        if size not in (SECONDS["hour"], SECONDS["minute"]):
            return None
        last = Decimal((third or second) + fraction.replace(",", "."))
        seconds = int(first) * size + (int(second) * 60 + last if third else last * size / 60)
        return _iso_duration(int(days or 0) * SECONDS["day"] + (-seconds if minus else seconds))
    bare = text.removeprefix("-")
    if re.fullmatch(r"\d[\d.,]*(?: ?m)?", bare):  # a lone "m" could mean months
        options = ("minutes",) if bare.endswith("m") else ("seconds", "minutes", "hours", "days")
        size = _size_of(unit, column, options)
        amounts = [(bare.rstrip(" m"), SECONDS["m"] if bare.endswith("m") else size)]
    elif bare and not _AMOUNT.sub("", bare) and all(name in SECONDS for _, name in _AMOUNT.findall(bare)):
        amounts = [(amount, SECONDS[name]) for amount, name in _AMOUNT.findall(bare)]
    else:
        return None
    total = Decimal(0)
    for amount, size in amounts:
        if (digits := read_digits(amount, conventions)) is None:
            return None
        total += Decimal(digits) * size
    return _iso_duration(total if bare == text else -total)


def _size_of(unit: str | None, column: str, options: tuple[str, ...]) -> Decimal:
    if unit is None or unit not in SECONDS:
        others = f" (or {', '.join(options[1:])})" if options[1:] else ""
        raise ValueError(f"its unit is ambiguous; add --unit {shlex.quote(f'{column}={options[0]}')}{others}")
    return SECONDS[unit]


def _iso_duration(seconds: Decimal) -> str:
    return f"{'-' if seconds < 0 else ''}PT{abs(seconds):f}S"
