"""Reading the ledger. `spending:<name>` is an opening balance: what an agent had spent before there was a ledger."""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, date, datetime
from itertools import groupby
from typing import Any, Final
lazy from collections.abc import Iterator, Mapping, Sequence

from converge.coordination._usage.records import (
    AGENTS,
    DAY_SEC,
    HOUR_SEC,
    MINUTE_SEC,
    NANO,
    UNKNOWN_TENANT,
    USER_LABELS,
    Amounts,
    index_prefix,
    indexed_key,
    is_record,
    month_of,
    month_prefix,
    sum_lines,
    task_prefix,
)
from converge.core._lineage import digest
from converge.core._store.format import is_taken_over
from converge.core._store.key_search import keys_under
from converge.core._store.updates import UNREADABLE, read_some, scan
from converge.core.errors import StoreCorruption
from converge.core.plain import check_text
from converge.core.text import did_you_mean
lazy from converge.coordination._usage.records import Line
lazy from converge.core.store import VersionedStore

OPENING_BALANCE: Final = "spending:"
GROUPS: Final = ("user", "tenant", "agent", "model", "day", "month")
_READ_AT_ONCE: Final = 500


def read_usage(
    store: VersionedStore,
    now: float,
    by: str | Sequence[str],
    since: date | None,
    until: date | None,
    only: Mapping[str, str | None],
) -> list[dict[str, Any]]:
    """See `App.usage`. `only` has the wanted value of a label, or None for any."""
    groups = _check_groups(by)
    wanted = {label: _checked_name(label, name) for label, name in only.items() if name is not None}
    today = datetime.fromtimestamp(now, UTC).date()
    first = today.replace(day=1) if since is None else since
    end = date.max if until is None else until
    _check_days(first, end)
    keys = _find_keys(store, [*_months(first, min(end, today))], wanted)

    selected = []
    for month, keys_of_month in groupby(sorted(keys), month_of):
        for labels, amounts in _lines_at(store, [*keys_of_month], is_strict=True):
            line = dict(zip(USER_LABELS, labels, strict=True), month=month)
            is_in_time = first.isoformat() <= line["day"] < end.isoformat()
            if is_in_time and wanted.items() <= line.items():
                selected.append(([line[group] for group in groups], amounts))

    totals = sum_lines(selected)
    in_order = sorted(totals, key=lambda labels: [(label is None, label or "") for label in labels])
    return [dict(zip(groups, labels, strict=True)) | _as_row(totals[labels]) for labels in in_order]


def _find_keys(store: VersionedStore, months: list[str], wanted: Mapping[str, str]) -> Iterable[str]:
    """Return the keys of the users' records of `months` that may have lines with the `wanted` labels."""
    if not months:
        return []
    if "user" in wanted:
        return keys_under(store, [f"{month_prefix(month)}{digest(wanted['user'])}:" for month in months])
    # The index is whole only once the store has had all migrations.
    if "tenant" in wanted and is_taken_over(store):
        of_tenant = keys_under(store, [f"{index_prefix(wanted['tenant'])}{month}:" for month in months])
        keys = {*map(indexed_key, [*of_tenant, *store.list(UNKNOWN_TENANT)])}
        return [key for key in keys if months[0] <= month_of(key) <= months[-1]]
    return keys_under(store, [*map(month_prefix, months)])


def _checked_name(label: str, name: object) -> str:
    """Return `name` as a plain str, also if it is a member of a `StrEnum`."""
    if not isinstance(name, str):
        raise TypeError(f"usage: {label} must be a text, not {type(name).__name__}")
    # A vendor may report its model without a name. Any other empty name comes from a lookup that has failed.
    check_text(name, f"usage: the {label}", empty=label == "model")
    return str.__str__(name)


def _check_groups(by: str | Sequence[str]) -> list[str]:
    if not isinstance(by, Iterable):
        raise TypeError(f"usage: by must be a text or a list of texts, not {type(by).__name__}")
    groups = [by] if isinstance(by, str) else [*by]
    for group in groups:
        if group not in GROUPS:
            advice = did_you_mean(f"{group!s:.60}", GROUPS) or f" There are {', '.join(GROUPS)}."
            raise ValueError(f"usage cannot be grouped by {group!r:.60}.{advice}")
    return [*dict.fromkeys(groups)]


def _check_days(first: date, end: date) -> None:
    for day in (first, end):
        if isinstance(day, datetime) or not isinstance(day, date):
            raise TypeError(f"usage is kept by the day in UTC, so since and until must be dates, not {day!r:.60}")
    # No call is made on the last day of the calendar, so nothing is wrong with a range that begins there.
    if end <= first and end != date.max:
        raise ValueError(f"usage: until ({end}) is not included, so it must be after since ({first})")


def _months(first: date, last: date) -> Iterator[str]:
    """Yield the months from that of `first` to that of `last`, as "2027-01". A clock shows no time before 1970."""
    first = max(first, date(1970, 1, 1))
    start = first.year * 12 + first.month - 1
    for number in range(start, last.year * 12 + last.month):
        yield f"{number // 12:04}-{number % 12 + 1:02}"


def _as_row(amounts: Amounts) -> dict[str, Any]:
    row: dict[str, Any] = amounts._asdict()
    del row["cached_tokens"]
    row["money"] = row.pop("nano_money") / NANO
    return row


def _read_lines(store: VersionedStore, prefix: str) -> Iterator[Line]:
    """Like `_lines_at`, for the records under `prefix`."""
    return _lines_at(store, store.list(prefix))


def _lines_at(store: VersionedStore, keys: list[str], *, is_strict: bool = False) -> Iterator[Line]:
    """Yield the labels and amounts of each line of the records at `keys`. With `is_strict`, a damaged record raises.

    A record that was merged into another one, and is not deleted yet, is skipped, so that no line counts twice.
    """
    records = []
    for key, stored in _read_all(store, keys):
        if is_record(key, stored):
            records.append(stored)
        elif is_strict:
            raise StoreCorruption(key, "the usage ledger", "the sums would be too low without it")
    included = {record_id for record in records for record_id in record.get("includes", ())}
    for record in records:
        if record["id"] not in included:
            yield from record["lines"]


def _read_all(store: VersionedStore, keys: list[str]) -> Iterator[tuple[str, Any]]:
    for start in range(0, len(keys), _READ_AT_ONCE):
        for key, value, _ in read_some(store, keys[start : start + _READ_AT_ONCE]):
            yield key, value


# -- tasks


def read_task_amounts(store: VersionedStore, task_ids: Iterable[str]) -> dict[str, Amounts]:
    """Return what each task has used, with its retries, by id."""
    prefixes = {task_id: task_prefix(task_id) for task_id in task_ids}
    keys = keys_under(store, {*prefixes.values()})
    lines = []
    for key, stored in _read_all(store, keys):
        if is_record(key, stored):
            prefix = key.rpartition(":")[0] + ":"
            lines += [([prefix], amounts) for _, amounts in stored["lines"]]
    totals = sum_lines(lines)
    return {task_id: totals.get((prefix,), Amounts()) for task_id, prefix in prefixes.items()}


# -- agents


def read_opening_balance(key: str, stored: Any) -> tuple[list[Any], Amounts]:  # noqa: ANN401  # a record
    """Parse the record `spending:<name>`, which has what an agent had spent before there was a ledger.

    Return it in the form of a line under `usage:agent:`: the labels `[Unix time since when it counts, agent's name]`,
    and the amounts. Raises one of `UNREADABLE` if the record is damaged.
    """
    counts = [int(stored[name]) for name in ("requests", "input_tokens", "output_tokens", "unpriced")]
    nano_money = round(float(stored["money"]) * NANO)
    amounts = Amounts(*counts)._replace(nano_money=nano_money)
    return [float(stored["since"]), key.removeprefix(OPENING_BALANCE)], amounts


def read_spending(store: VersionedStore) -> list[dict[str, Any]]:
    """Return the rows of `StoreView.spending`."""
    lines: list[tuple[list[Any], Sequence[int]]] = [*_read_lines(store, AGENTS)]
    for key, stored in scan(store, OPENING_BALANCE):
        with suppress(*UNREADABLE):  # `store check` reports it
            lines.append(read_opening_balance(key, stored))

    since: dict[str, float] = {}
    for (at, name), _ in lines:
        since[name] = min(at, since.get(name, at))
    totals = sum_lines(([name], amounts) for (_, name), amounts in lines)
    rows = []
    for (name,), amounts in sorted(totals.items()):
        rows.append({"name": name, **_as_row(amounts), "money": amounts.known_money, "since": float(since[name])})
    return rows


def has_opening_balance(store: VersionedStore) -> bool:
    """Return whether models were called before there was a ledger."""
    return bool(store.list(OPENING_BALANCE))


def read_beginning(store: VersionedStore) -> float | None:
    """Return a Unix time by which the ledger had its first charge, or None if it has none."""
    first = min((at for (at, _), _ in _read_lines(store, AGENTS)), default=None)
    # The time of a line is rounded down to its minute.
    return None if first is None else first + MINUTE_SEC


def money_last_hour(store: VersionedStore, now: float) -> dict[str, float]:
    """Return the money of each agent that has spent any in the hour before `now`, the largest amount first."""
    spent = Counter[str]()
    for (at, name), amounts in _read_lines(store, AGENTS):
        if at >= now - HOUR_SEC:
            spent[name] += Amounts(*amounts).nano_money
    return {name: money / NANO for name, money in spent.most_common() if money}


def money_rates(store: VersionedStore, now: float, *, last_hour: bool) -> dict[int, float]:
    """Return the money per hour in each hour of the last day, or minute of the last hour, by its start."""
    period = MINUTE_SEC if last_hour else HOUR_SEC
    span = HOUR_SEC if last_hour else DAY_SEC
    end = int(now - now % period) + period
    spent = Counter[int]()
    for (at, _), amounts in _read_lines(store, AGENTS):
        spent[at - at % period] += Amounts(*amounts).nano_money
    starts = range(end - span, end, period)
    return {start: spent[start] / NANO * HOUR_SEC / period for start in starts}
