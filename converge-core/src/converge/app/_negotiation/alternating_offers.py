"""`negotiate`: parties take turns until all accept one offer. These are stacked alternating offers, with comments.

Each turn is a subtask, so crashes, budgets, grants and cancelling need no code here.
"""

import time
from datetime import UTC, datetime, timedelta
from itertools import cycle, islice
from typing import Any, TypedDict, overload
lazy from collections.abc import Mapping, Sequence

from converge.app import TaskFailed
from converge.app._negotiation.parties import Party, name_of, recorded
from converge.app._negotiation.prompt import in_words
from converge.app._negotiation.table import Table
from converge.app._options import seconds_of
from converge.coordination._negotiation.minutes import BEGIN_STEP, END_STEP, MAX_TEXT, Minute
from converge.core.text import did_you_mean
lazy from converge.app._negotiation.parties import Asked, Limit
lazy from converge.core.plain import Plain

_MIN_PARTIES = 2


class _Bounds(TypedDict):
    """Recorded at the beginning, so that neither a restart nor a deploy changes them."""

    ends_at: float
    rounds: int


@overload
async def negotiate[T](
    about: str,
    kind: type[T],
    parties: Sequence[Asked],
    *,
    limits: Mapping[str, Limit[T]] | None = None,
    rounds: int = 5,
    timeout: float | timedelta = 600,
) -> Table[T]: ...
@overload
async def negotiate(
    about: str,
    kind: object,
    parties: Sequence[Asked],
    *,
    limits: Mapping[str, Limit[Any]] | None = None,
    rounds: int = 5,
    timeout: float | timedelta = 600,
) -> Table[Any]: ...
async def negotiate[T](
    about: str,
    kind: Any,
    parties: Sequence[Asked],
    *,
    limits: Mapping[str, Limit[T]] | None = None,
    rounds: int = 5,
    timeout: float | timedelta = 600,
) -> Table[T]:
    """Let parties take turns, and return the table with the `agreed` terms, or with the `reason` why there are none.

    In a workflow, a crash loses no turn. Raises `TypeError` or `ValueError` for a wrong argument.

    - `about`: the matter, which all parties read.
    - `kind`: the type of the terms, such as a dataclass.
    - `parties`: two or more task functions, added agents or guests, in the order of their turns.
    - `limits`: by a party's name, a function that says whether the party may offer or accept these terms.
      No party sees a limit, or another's move that was beyond one.
    - `rounds`: how many turns each party has at most.
    - `timeout`: the seconds for the whole negotiation.

    If one workflow runs two negotiations at the same time, give them a different `about` or different parties, so that
    Converge can tell their turns apart.

    A limit may be async. An offer without terms is refused, and so is an acceptance without an offer or with other
    terms. The final confirmation of a guest does not count towards `rounds`. With several guests, a deal is proved by
    the receipts of all; agents of your own deployment do not sign.

    If a limit raises, or returns anything but True or False, the move is refused, and a warning is logged.
    """
    if not isinstance(about, str):
        raise TypeError(f"negotiate: the matter must be a text, not {about!r:.80}")
    if type(rounds) is not int or rounds < 1:
        raise ValueError(f"negotiate: rounds must be a whole number from 1 up, not {rounds!r}")
    seconds = seconds_of(timeout, "negotiate: timeout")
    if seconds <= 0:
        raise ValueError(f"negotiate: timeout must be above 0, not {timeout!r}")
    seated = _make_parties(parties, kind, limits or {})
    table: Table[T] = Table(about, parties=[party.name for party in seated])
    identity: dict[str, Plain] = {"about": about, "parties": [*table.parties]}

    async def begin() -> _Bounds:
        return _Bounds(ends_at=time.time() + seconds, rounds=rounds)

    async def end() -> Minute:
        text = f"No deal: {table.reason}." if table.reason else f"All agreed on {in_words(table.agreed)}."
        return Minute(about=about[:MAX_TEXT], text=text[:MAX_TEXT], task_id=None, refused=None)

    bounds = await recorded(BEGIN_STEP, identity, begin)
    negotiation = _Negotiation(table, seated, datetime.fromtimestamp(bounds["ends_at"], UTC))
    await negotiation.run(bounds["rounds"])
    await recorded(END_STEP, identity, end)
    return table


def _make_parties[T](agents: Sequence[Asked], kind: type[T], limits: Mapping[str, Limit[T]]) -> list[Party[T]]:
    names = [name_of(agent) for agent in agents]
    has_repeats = len({*names}) < len(names)
    if has_repeats or len(names) < _MIN_PARTIES:
        raise ValueError(f"negotiate takes two or more parties with different names, not {names}")
    for name, limit in limits.items():
        if name not in names:
            hint = did_you_mean(name, names) or f" The parties are {names}."
            raise ValueError(f"negotiate: there is a limit for {name!r}, but no party of that name.{hint}")
        if limit is None:
            raise TypeError(f"the limit of {name} must be a function of the terms, not None")
    return [Party(agent, kind, limits.get(agent.name)) for agent in agents]


class _Negotiation[T]:
    """Fills one table."""

    def __init__(self, table: Table[T], parties: list[Party[T]], deadline: datetime) -> None:
        self._table = table
        self._parties = parties
        self._deadline = deadline

    async def run(self, rounds: int) -> None:
        """Set `agreed` or `reason`."""
        table = self._table
        for party in islice(cycle(self._parties), rounds * len(self._parties)):
            await self._take_turn(party)
            if table.reason is not None:
                return
            if len(table.accepted_by) == len(self._parties):
                await self._close()
                return
        table.reason = f"no agreement in {rounds} round{'s' if rounds > 1 else ''}"

    async def _close(self) -> None:
        """Give guests the last word, so that one receipt has the terms, everybody's consent and the guest's own."""
        table = self._table
        last_name, last_turn = table.turns[-1]
        for party in self._parties:
            had_last_word = party.name == last_name and last_turn.move == "accept"
            if not party.is_guest or had_last_word:
                continue
            move = await self._take_turn(party)
            if move != "accept":
                table.reason = table.reason or f"{party.name} did not confirm the deal"
                return
        table.agreed = table.offer

    async def _take_turn(self, party: Party[T]) -> str | None:
        """Put the turn of a party on the table, and return its move; None if it has not answered."""
        table = self._table
        try:
            answer = await party.ask(table, self._deadline)
        except TaskFailed as error:
            table.reason = f"{party.name} did not answer: {error.reason}"
            return None
        turn = answer.turn
        table.turns.append((party.name, turn))
        if turn.move == "offer" and turn.terms != table.offer:
            table.offer = turn.terms
            table.accepted_by.clear()
        if turn.move in ("offer", "accept"):
            table.accepted_by[party.name] = answer.task_id
        elif turn.move == "leave":
            table.accepted_by.pop(party.name, None)
            table.reason = f"{party.name} left" if answer.problem is None else f"{party.name} left: {answer.problem}"
        return turn.move
