"""Contract net: a task is announced, agents bid for it, and the winner gets the lease on it.

R. G. Smith, "The Contract Net Protocol", IEEE Transactions on Computers C-29(12), 1980.

    ANNOUNCED --award--> AWARDED --(the task ends)--> CLOSED
    ANNOUNCED, AWARDED: no bidder left, or withdrawn --> CLOSED

The contract is stored under `contract:<task id>`. The task in the same store has the constraint `award_only`, so no
agent can claim it without an award. An award gives the best bidder the lease, which it has to start in time. If it does
not, or if its attempt fails and the task may be retried, `advance` awards the task to the next bidder. Each award is
written into the contract, with the number of the attempt, before the task changes. So each attempt has one award,
whichever process advances the contract or dies meanwhile.
"""

import math
from contextlib import suppress
from enum import Enum
from typing import Any
lazy from collections.abc import Collection

from attrs import asdict, evolve, field, frozen

from converge.coordination.errors import ContractRefused, InvalidTransition, UnknownTask
from converge.core._store.records import Records
from converge.core._store.updates import known_fields
from converge.core.clock import Clock, SystemClock
from converge.core.plain import Plain, check
from converge.core.task import Task, TaskState
lazy from converge.coordination.task_manager import Claim, TaskManager
lazy from converge.core.store import Store

MAX_BIDS = 1_000
"""The maximum number of bids for one contract."""


class ContractState(Enum):
    """ANNOUNCED accepts bids, AWARDED has a winner, CLOSED gets no further award."""

    ANNOUNCED = "announced"
    AWARDED = "awarded"
    CLOSED = "closed"


@frozen
class ContractBid:
    """The amount for which an agent offers to do the task. The lowest wins, and the earliest breaks a tie."""

    agent_id: str
    amount: float
    content: Plain = None


@frozen(kw_only=True)
class Contract:
    """A stored contract. Times are Unix seconds.

    `bids` are in the order in which they were accepted. `awards` are pairs of agent and attempt, the latest last.
    """

    task_id: str
    initiator: str
    closes_at: float
    start_within_sec: float
    max_amount: float | None
    bidders: list[str] | None
    state: ContractState = field(default=ContractState.ANNOUNCED, converter=ContractState)
    bids: list[ContractBid] = field(factory=list)
    awards: list[tuple[str, int]] = field(factory=list)

    @property
    def id(self) -> str:
        """The id of the task."""
        return self.task_id

    @classmethod
    def from_plain(cls, data: Any) -> Contract:  # noqa: ANN401  # what a store holds
        """Parse a stored contract. Raises `ValueError` or `TypeError` if this version cannot read it."""
        lists = {"bids": [*map(_bid, data["bids"])], "awards": [*map(_award, data["awards"])]}
        contract = cls(**known_fields(cls, data | lists))
        for value, types in (
            (contract.task_id, str),
            (contract.initiator, str),
            (contract.closes_at, int | float),
            (contract.start_within_sec, int | float),
            (contract.max_amount, int | float | None),
            (contract.bidders, list | None),
        ):
            if not isinstance(value, types):
                raise ValueError(f"{value!r} has a wrong type")
        return contract

    def to_plain(self) -> dict[str, Plain]:
        """Return the contract as plain data."""
        bids: list[Plain] = [[bid.agent_id, bid.amount, bid.content] for bid in self.bids]
        awards: list[Plain] = [[agent_id, attempt] for agent_id, attempt in self.awards]
        return asdict(self, recurse=False) | {"state": self.state.value, "bids": bids, "awards": awards}

    def ranking(self) -> list[ContractBid]:
        """Return the bids, best first: the lowest amount, then the earliest."""
        return sorted(self.bids, key=lambda bid: bid.amount)

    def next_bid(self) -> ContractBid | None:
        """Return the best bid of an agent that has had no award."""
        had = {agent_id for agent_id, _ in self.awards}
        return next((bid for bid in self.ranking() if bid.agent_id not in had), None)


class ContractNet:
    """Announces tasks of `tasks`, collects bids and awards the tasks. `store` must be the store of `tasks`.

    Several of these, in any processes, can work on one store. Methods may be called from any thread and may wait for
    the store. A method that raises has changed nothing, except for `advance`, which may have done a part of its work.
    The identity of the agents must have been checked by the caller.
    """

    def __init__(self, tasks: TaskManager, store: Store, *, clock: Clock | None = None) -> None:
        self._tasks = tasks
        self._records = Records(store, "contract:", Contract, UnknownTask)
        self._clock: Clock = SystemClock() if clock is None else clock

    def announce(
        self,
        initiator_id: str,
        task: Task,
        *,
        closes_in_sec: float,
        start_within_sec: float = 30.0,
        max_amount: float | None = None,
        bidders: Collection[str] | None = None,
    ) -> str:
        """Submit `task` with the constraint `award_only`, open it for bids, and return its id.

        Bids are accepted for `closes_in_sec` seconds, up to `max_amount`, and only from `bidders` if given. Announcing
        the same contract again returns the id; other terms for the same task raise `ContractRefused`.
        """
        for name, seconds in (("closes_in_sec", closes_in_sec), ("start_within_sec", start_within_sec)):
            _check_number(name, seconds, least=0.0)
        if start_within_sec == 0:
            raise ValueError("start_within_sec must be above 0")
        if max_amount is not None:
            _check_number("max_amount", max_amount, least=0.0)
        contract = Contract(
            task_id=task.id,
            initiator=initiator_id,
            closes_at=self._clock.time() + closes_in_sec,
            start_within_sec=float(start_within_sec),
            max_amount=max_amount,
            bidders=None if bidders is None else sorted(bidders),
        )
        task.constraints["award_only"] = True
        self._tasks.submit(task)
        existing = self._records.create(contract)
        if existing is not None:
            terms = evolve(existing, closes_at=contract.closes_at, state=contract.state, bids=[], awards=[])
            if terms != contract:
                raise ContractRefused(task.id, "it was already announced by another agent or on other terms")
        return task.id

    def get(self, task_id: str) -> Contract:
        """Return the contract on a task as the store holds it. Raises `UnknownTask` when there is none."""
        return self._records.get(task_id)

    def bid(self, agent_id: str, task_id: str, amount: float, content: Plain = None) -> None:
        """Offer to do the task for `amount`, at least 0. A second bid of the same agent replaces the first.

        Raises `ContractRefused` when the bidding has ended, for the initiator and agents that are not among the
        bidders, and for an amount above `max_amount`; `ValueError` for an amount that is not a number of at least 0.
        """
        _check_number("amount", amount, least=0.0)
        check(content)

        def accept(contract: Contract) -> Contract:
            refusal = self._refusal(contract, agent_id, amount)
            if refusal is not None:
                raise ContractRefused(task_id, f"the bid of {agent_id!r} is refused: {refusal}")
            others = [bid for bid in contract.bids if bid.agent_id != agent_id]
            return evolve(contract, bids=[*others, ContractBid(agent_id, float(amount), content)])

        self._records.change(task_id, accept)

    def _refusal(self, contract: Contract, agent_id: str, amount: float) -> str | None:
        if contract.state is not ContractState.ANNOUNCED or self._clock.time() >= contract.closes_at:
            return "the bidding has ended"
        if agent_id == contract.initiator:
            return "it is the initiator"
        if contract.bidders is not None and agent_id not in contract.bidders:
            return "it is not among the bidders"
        if contract.max_amount is not None and amount > contract.max_amount:
            return f"{amount} is above {contract.max_amount}"
        if len(contract.bids) >= MAX_BIDS and all(bid.agent_id != agent_id for bid in contract.bids):
            return f"there are already {MAX_BIDS} bids"
        return None

    def award(self, initiator_id: str, task_id: str, *, early: bool = False) -> Claim | None:
        """Award the task to the best bidder and return the lease; without bids, close the contract and return None.

        Only the initiator can do this, once, and only after the bidding has ended, unless `early` is set; otherwise it
        raises `ContractRefused`. Later awards are made by `advance`.
        """
        contract = self.get(task_id)
        if contract.initiator != initiator_id:
            raise ContractRefused(task_id, f"{contract.initiator} announced it, not {initiator_id}")
        if contract.state is not ContractState.ANNOUNCED:
            raise ContractRefused(task_id, f"it is already {contract.state.value}")
        if not early and self._clock.time() < contract.closes_at:
            raise ContractRefused(task_id, "the bidding has not ended; wait, or set early=True")
        while (claim := self._award_next(task_id, expected=contract)) is None:
            contract = self.get(task_id)
            if contract.state is not ContractState.ANNOUNCED:  # otherwise a bid arrived at the same moment
                break
        return claim

    def withdraw(self, initiator_id: str, task_id: str) -> None:
        """Close the contract and cancel its task, unless it has ended. Only the initiator can do this."""

        def close(contract: Contract) -> Contract:
            if contract.initiator != initiator_id:
                raise ContractRefused(task_id, f"{contract.initiator} announced it, not {initiator_id}")
            return evolve(contract, state=ContractState.CLOSED)

        self._records.change(task_id, close)
        self._tasks.cancel_task(task_id)

    def advance(self, task_id: str) -> Claim | None:
        """Advance an awarded contract, and return the new lease if there is one.

        When the last winner did not start in time, or failed and the task may be retried, the next best bidder gets the
        task. Without one, the task fails and the contract is closed. An award that a process stored before it died is
        completed. Call this regularly, after `release_expired_claims`; several processes may do so.
        """
        contract = self.get(task_id)
        task = self._require_task(task_id)
        if contract.state is ContractState.AWARDED and task.state.is_final:
            self._records.change(task_id, lambda current: evolve(current, state=ContractState.CLOSED))
            return None
        if contract.state is ContractState.ANNOUNCED or task.state is not TaskState.PENDING:
            return None
        if contract.state is ContractState.CLOSED:
            self._give_up(contract)
            return None
        agent_id, attempt = contract.awards[-1]
        if task.attempt < attempt:
            return self._make_award(contract, agent_id, attempt)
        return self._award_next(task_id, expected=contract)

    def _award_next(self, task_id: str, *, expected: Contract) -> Claim | None:
        """Store the next award and make it; None, with nothing done, when the contract is not `expected` any more."""
        best = expected.next_bid()
        attempt = self._require_task(task_id).attempt + 1
        if best is None:
            decided = evolve(expected, state=ContractState.CLOSED)
        else:
            awards = [*expected.awards, (best.agent_id, attempt)]
            decided = evolve(expected, state=ContractState.AWARDED, awards=awards)
        stored = self._records.change(task_id, lambda contract: decided if contract == expected else contract)
        if stored is not decided:
            return None
        if best is not None:
            return self._make_award(decided, best.agent_id, attempt)
        self._give_up(decided)
        return None

    def _give_up(self, contract: Contract) -> None:
        reason = "no bidder is left" if contract.bids else "there were no bids"
        with suppress(InvalidTransition):  # it has ended meanwhile
            self._tasks.fail_task(contract.task_id, reason)

    def _make_award(self, contract: Contract, agent_id: str, attempt: int) -> Claim | None:
        try:
            return self._tasks.award(
                contract.task_id, agent_id, start_within_sec=contract.start_within_sec, attempt=attempt
            )
        except InvalidTransition:
            return None  # another process has made this award, or the task has ended

    def _require_task(self, task_id: str) -> Task:
        task = self._tasks.get_task(task_id)
        if task is None:
            raise UnknownTask(task_id)
        return task


def _check_number(name: str, value: object, *, least: float) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not (math.isfinite(value) and value >= least):
        raise ValueError(f"{name} must be a finite number of at least {least:g}, not {value!r}")


def _bid(entry: Plain) -> ContractBid:
    match entry:
        case [str(agent_id), int() | float() as amount, content]:
            return ContractBid(agent_id, float(amount), content)
    raise ValueError(f"{entry!r} is not a bid")


def _award(entry: Plain) -> tuple[str, int]:
    match entry:
        case [str(agent_id), int(attempt)]:
            return agent_id, attempt
    raise ValueError(f"{entry!r} is not an award")
