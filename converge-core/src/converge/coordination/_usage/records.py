"""How the ledger is laid out in a store. Days and hours are in UTC. No I/O.

| book   | key                                         | the labels of a line            |
|--------|---------------------------------------------|---------------------------------|
| users  | `usage:user:<month>:<owner>:<day>:<id>`     | day, user, tenant, agent, model |
| agents | `usage:agent:<owner>:<hour>:<id>`           | a Unix time, agent              |
| tasks  | `cost:<digest of the task's first id>:<id>` | none                            |

The *owner* is a digest of the user or the agent. Each id is new, and only the process that has chosen it adds to that
record, so processes never compete. Old records of an owner are folded into the one that ends in `<owner>:all`.
The records of a task are deleted with it. The others never expire.

An index leads to the users' records of one tenant. Its entries are empty, and have the keys
`usage:tenant:<digest of the tenant>:<the record's key after usage:user:>`. An entry is written before its record has a
line of that tenant, and is deleted with the record.
"""

import time
from operator import add
from typing import Any, Final, NamedTuple, NotRequired, TypedDict
lazy from collections.abc import Iterable, Sequence

lazy import msgspec

from converge.core._lineage import digest, first_id
from converge.core._store.task_layout import COST, owned
from converge.core.plain import MAX_INT

USERS: Final = "usage:user:"
AGENTS: Final = "usage:agent:"
TENANTS: Final = "usage:tenant:"
UNKNOWN_TENANT: Final = f"{TENANTS}unknown:"
"""The index of the records that were damaged when the index was built. They may be on any tenant's bill."""
ERASED: Final = "usage-erased:"
"""With the digest of a user, the key of the time `at` which she was last erased."""
FOLDED: Final = "all"
USER_LABELS: Final = ("day", "user", "tenant", "agent", "model")
NANO: Final = 10**9
MINUTE_SEC: Final = 60
HOUR_SEC: Final = 3_600
DAY_SEC: Final = 86_400

type Labels = tuple[Any, ...]
type _StoredAmounts = tuple[int, int, int, int, int, int]
type Line = tuple[list[Any], _StoredAmounts]
"""Labels and their `Amounts`, as they are stored."""

_LINES_OF_USERS: Final = list[tuple[tuple[str, str | None, str | None, str, str], _StoredAmounts]]
_LINES_OF_AGENTS: Final = list[tuple[tuple[float, str], _StoredAmounts]]
_LINES_OF_TASKS: Final = list[tuple[tuple[()], _StoredAmounts]]


class Amounts(NamedTuple):
    """What some calls have used. Money is in whole billionths, so that a sum does not depend on its order."""

    requests: int = 0
    input_tokens: int = 0
    output_tokens: int = 0
    unpriced: int = 0
    """How many of the requests have no known price."""
    nano_money: int = 0
    cached_tokens: int = 0
    """How many of the input tokens the vendor had cached."""

    @property
    def known_money(self) -> float | None:
        """The money, or None if no request has a price."""
        return self.nano_money / NANO if self.unpriced < self.requests else None


class Charge(NamedTuple):
    """One call of a model. Times are Unix seconds."""

    at: float
    agent: str
    model: str
    amounts: Amounts
    task_id: str | None = None
    user: str | None = None
    tenant: str | None = None
    granted_at: float = 0.0
    """When the user's task got its grant. That tells a late charge of an erased user from one after her return."""


class Record(TypedDict):
    """A record of any book."""

    id: str
    lines: list[Line]
    last_charge: NotRequired[int]
    """The number that its writer has given to its latest charge, so that a repeated commit adds nothing twice."""
    is_erased: NotRequired[bool]
    """The user's name was taken off its lines. Its writer adds no more."""
    folds_into: NotRequired[str]
    """The key of the record that gets its lines. Its writer adds no more."""
    includes: NotRequired[dict[str, float]]
    """By id, the Unix times at which it got the lines of other records. Readers skip those records."""


def month_prefix(month: str) -> str:
    """Return the prefix of the users' records of a month, such as "2027-01"."""
    return f"{USERS}{month}:"


def month_of(key: str) -> str:
    """Return the month of a user's record, such as "2027-01"."""
    return key.removeprefix(USERS).partition(":")[0]


def index_prefix(tenant: str) -> str:
    """Return the prefix of a tenant's entries in the index."""
    return f"{TENANTS}{digest(tenant)}:"


def index_keys(key: str, labels_of_lines: Iterable[Sequence[Any]]) -> list[str]:
    """Return the keys of the index entries for the record at `key`, whose lines have these labels."""
    if not key.startswith(USERS):
        return []
    tenants = {tenant for _day, _user, tenant, _agent, _model in labels_of_lines if tenant is not None}
    return [index_prefix(tenant) + key.removeprefix(USERS) for tenant in sorted(tenants)]


def indexed_key(index_key: str) -> str:
    """Return the key of the record to which an entry of the index leads."""
    return USERS + index_key.removeprefix(TENANTS).partition(":")[2]


def task_prefix(task_id: str) -> str:
    """Return the prefix of the records of a task, which its retries and its cleanup share."""
    return owned(COST, first_id(task_id))


def hour_text(at: float) -> str:
    """Return a text such as "2027-01-31T09", which begins with the month and the day."""
    return time.strftime("%Y-%m-%dT%H", time.gmtime(at))


def places_of(charge: Charge) -> dict[str, Labels]:
    """Return the records to which a charge is added, by their key prefixes, each with the labels of its line there.

    There is one for the user (or without a user, the tenant), one for the agent, and one for the task, if any.
    """
    hour = hour_text(charge.at)
    day = hour[:10]
    owner = digest(None, charge.tenant) if charge.user is None else digest(charge.user)
    minute = int(charge.at // MINUTE_SEC * MINUTE_SEC)
    places: dict[str, Labels] = {
        f"{month_prefix(day[:7])}{owner}:{day}:": (day, charge.user, charge.tenant, charge.agent, charge.model),
        f"{AGENTS}{digest(charge.agent)}:{hour}:": (minute, charge.agent),
    }
    if charge.task_id is not None:
        places[task_prefix(charge.task_id)] = ()
    return places


def sum_lines(lines: Iterable[tuple[Sequence[Any], Sequence[int]]]) -> dict[Labels, Amounts]:
    """Return the sum of the lines that have equal labels."""
    grouped: dict[Labels, list[Sequence[int]]] = {}
    for labels, amounts in lines:
        grouped.setdefault(tuple(labels), []).append(amounts)
    return {labels: total_of(group) for labels, group in grouped.items()}


def total_of(amounts: Iterable[Sequence[int]]) -> Amounts:
    """Return the sum of some `Amounts`."""
    return Amounts(*map(sum, zip(*amounts, strict=True)))


def merged_lines(lines: Iterable[tuple[Sequence[Any], Sequence[int]]]) -> list[Any]:
    """Like `sum_lines`, as plain data. A sum that would not fit into 64 bits goes on in a line with the same labels."""
    full = []
    totals: dict[Labels, Sequence[int]] = {}
    for listed_labels, amounts in lines:
        labels = tuple(listed_labels)
        total = [*map(add, totals[labels], amounts, strict=True)] if labels in totals else amounts
        if labels in totals and max(map(abs, total)) > MAX_INT:
            full.append((labels, totals[labels]))
            total = amounts
        totals[labels] = total
    return [[[*labels], [*amounts]] for labels, amounts in [*full, *totals.items()]]


def check_record(key: str, stored: object) -> None:
    """Raise `ValueError` unless `stored` is a `Record` whose lines have the labels of the book of `key`."""
    lines_type: object = _LINES_OF_TASKS
    if key.startswith(USERS):
        lines_type = _LINES_OF_USERS
    elif key.startswith(AGENTS):
        lines_type = _LINES_OF_AGENTS
    try:
        msgspec.convert(msgspec.convert(stored, Record)["lines"], lines_type)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def is_record(key: str, stored: object) -> bool:
    """Return whether the value at `key` passes `check_record`."""
    try:
        check_record(key, stored)
    except ValueError:
        return False
    return True
