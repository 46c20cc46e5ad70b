"""How the ledger is laid out in a store. Days and hours are in UTC. No I/O.

| book   | key                                         | the labels of a line            |
|--------|---------------------------------------------|---------------------------------|
| users  | `usage:user:<month>:<owner>:<day>:<id>`     | day, user, tenant, agent, model |
| agents | `usage:agent:<owner>:<hour>:<id>`           | a Unix time, agent              |
| tasks  | `cost:<digest of the task's first id>:<id>` | none                            |

The *owner* is a digest of the user or the agent. Each id is new, and only the process that has chosen it adds to that
record, so processes never compete. Old records of an owner are folded into the one that ends in `<owner>:all`.
The records of a task are deleted with it. The others never expire.
"""

import time
from typing import Any, Final, NamedTuple, NotRequired, TypedDict
lazy from collections.abc import Iterable, Sequence

from converge.core._lineage import digest, first_id
from converge.core._store.task_layout import COST, owned

USERS: Final = "usage:user:"
AGENTS: Final = "usage:agent:"
ERASED: Final = "usage-erased:"
"""With the digest of a user, the key of the time `at` which she was last erased."""
FOLDED: Final = "all"
USER_LABELS: Final = ("day", "user", "tenant", "agent", "model")
NANO: Final = 10**9
MINUTE_SEC: Final = 60
HOUR_SEC: Final = 3_600
DAY_SEC: Final = 86_400

type Labels = tuple[Any, ...]
type Line = tuple[list[Any], tuple[int, int, int, int, int, int]]
"""Labels and their `Amounts`, as they are stored."""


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
    """Like `sum_lines`, as plain data."""
    return [[[*labels], [*amounts]] for labels, amounts in sum_lines(lines).items()]


def is_record(stored: object) -> bool:
    """Return whether a stored value looks like a `Record`. `store check` tests each line."""
    match stored:
        case {"id": str(), "lines": list()}:
            return True
    return False
