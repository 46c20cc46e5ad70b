"""The pure state machine of a negotiation: each transition takes a stored session and returns the next.

PROPOSED --propose--> PROPOSED    by any participant; acceptances of the previous proposal no longer count
PROPOSED --accept--> PROPOSED     while others have yet to accept
PROPOSED --accept--> ACCEPTED     by the last of all participants but the proposer
PROPOSED --reject--> REJECTED     by any participant but the proposer
PROPOSED --deadline--> EXPIRED    stored by the next call that notices

ACCEPTED, REJECTED and EXPIRED are final. Proposals are numbered from 1 in the order in which the store accepted them.
"""

from enum import Enum
from typing import Any

from attrs import asdict, evolve, field, frozen

from converge.coordination._protocols.checks import agent_ids, bounded, check_agent, is_time
from converge.coordination.errors import NegotiationRefused
from converge.core._store.updates import known_fields
from converge.core.plain import Plain, same

MAX_HISTORY = 20
"""The number of proposals that a session keeps: the first, and the latest ones."""

MAX_CONTENT_BYTES = 64 * 1024
"""The maximum encoded size of a proposal."""

MAX_PARTICIPANTS = 100
"""The maximum number of participants in a session."""


class NegotiationState(Enum):
    """PROPOSED is open; the others are final."""

    PROPOSED = "proposed"
    ACCEPTED = "accepted"
    REJECTED = "rejected"
    EXPIRED = "expired"


@frozen
class Proposal:
    """The proposal with this `number` in its session; `at` is in Unix seconds."""

    number: int
    agent_id: str
    content: Plain
    at: float


@frozen(kw_only=True)
class NegotiationSession:
    """A negotiation as the store held it when it was read. The first participant opened it; times are Unix seconds.

    `proposals` are the first and the latest 19. The methods that make a move return the next session and store nothing;
    call those of `NegotiationProtocol`.
    """

    id: str
    participants: tuple[str, ...]
    proposals: tuple[Proposal, ...]
    opened_at: float
    deadline: float | None = None
    max_rounds: int | None = None
    state: NegotiationState = field(default=NegotiationState.PROPOSED, converter=NegotiationState)
    accepted_by: tuple[str, ...] = ()
    ended_at: float | None = None
    ended_by: str | None = None

    @classmethod
    def opened(
        cls,
        session_id: str,
        initiator_id: str,
        others: object,
        content: Plain,
        *,
        deadline: float | None,
        max_rounds: int | None,
        now: float,
    ) -> NegotiationSession:
        """Return a new session. Raises `ValueError` or `TypeError` for invalid arguments."""
        participants = agent_ids([initiator_id, *agent_ids(others, "participants")], "participants")
        if not 2 <= len(participants) <= MAX_PARTICIPANTS:
            raise ValueError(f"a negotiation has 2 to {MAX_PARTICIPANTS} participants, not {len(participants)}")
        if deadline is not None and not (is_time(deadline) and deadline > now):
            raise ValueError(f"deadline must be a Unix time in the future, not {deadline!r}")
        if max_rounds is not None and (type(max_rounds) is not int or max_rounds < 1):
            raise ValueError(f"max_rounds must be an int of at least 1, not {max_rounds!r}")
        first = Proposal(1, participants[0], bounded(content, MAX_CONTENT_BYTES, "the proposal"), now)
        return cls(
            id=session_id,
            participants=tuple(participants),
            proposals=(first,),
            opened_at=now,
            deadline=deadline,
            max_rounds=max_rounds,
        )

    @classmethod
    def from_plain(cls, data: object) -> NegotiationSession:
        """Parse a stored session. Raises `ValueError` or `TypeError` if this version cannot read it."""
        if not isinstance(data, dict):
            raise ValueError(f"it is {type(data).__name__}, not a dict")
        lists = {name: data.get(name) for name in ("participants", "accepted_by", "proposals")}
        if not all(isinstance(value, list) for value in lists.values()):
            raise ValueError("participants, accepted_by or proposals is not a list")
        tuples: dict[str, Any] = {name: tuple(value) for name, value in lists.items() if isinstance(value, list)}
        tuples["proposals"] = tuple(Proposal(*proposal) for proposal in tuples["proposals"])
        session = cls(**known_fields(cls, data) | tuples)
        session._check()
        return session

    def to_plain(self) -> dict[str, Plain]:
        """Return the session as plain data."""
        return asdict(self, recurse=False) | {
            "state": self.state.value,
            "participants": [*self.participants],
            "accepted_by": [*self.accepted_by],
            "proposals": [[one.number, one.agent_id, one.content, one.at] for one in self.proposals],
        }

    @property
    def proposal(self) -> Proposal:
        """The latest proposal."""
        return self.proposals[-1]

    @property
    def missing(self) -> tuple[str, ...]:
        """The participants that have yet to accept the current proposal."""
        done = (self.proposal.agent_id, *self.accepted_by)
        return tuple(agent_id for agent_id in self.participants if agent_id not in done)

    def same_session_as(self, other: NegotiationSession) -> bool:
        """Return whether both were opened with the same arguments."""
        first = self.proposals[0]
        other_first = other.proposals[0]
        return (
            (self.participants, self.deadline, self.max_rounds)
            == (other.participants, other.deadline, other.max_rounds)
            and (first.number, first.agent_id) == (other_first.number, other_first.agent_id)
            and same(first.content, other_first.content)
        )

    def expired(self, now: float) -> NegotiationSession:
        """Return the session as EXPIRED if the deadline has passed, or else unchanged."""
        if self.state is not NegotiationState.PROPOSED or self.deadline is None or now < self.deadline:
            return self
        return evolve(self, state=NegotiationState.EXPIRED, ended_at=now)

    def proposed(self, agent_id: str, content: Plain, now: float) -> NegotiationSession:
        """Return the session with another proposal, unchanged if the agent repeats the current one."""
        self._check_move(agent_id, "proposal")
        try:
            copy = bounded(content, MAX_CONTENT_BYTES, "the content")
        except ValueError as error:
            raise self._refusal_error(agent_id, "proposal", str(error)) from None
        if agent_id == self.proposal.agent_id and same(copy, self.proposal.content):
            return self
        self._check_not_bound(agent_id, "proposal")
        number = self.proposal.number + 1
        if self.max_rounds is not None and number > self.max_rounds:
            raise self._refusal_error(
                agent_id, "proposal", f"the limit of {self.max_rounds} proposals is reached; accept or reject"
            )
        kept = (self.proposals[0], *self.proposals[1:][-(MAX_HISTORY - 2) :])
        return evolve(self, proposals=(*kept, Proposal(number, agent_id, copy, now)), accepted_by=())

    def accepted(self, agent_id: str, number: int | None, now: float) -> NegotiationSession:
        """Return the session with proposal `number` accepted, unchanged if the agent has already accepted it.

        None means the only proposal since the agent's own last one.
        """
        self._check_answer(agent_id, "acceptance", number)
        if number is None and not self._is_only_one_for(agent_id):
            raise self._refusal_error(
                agent_id,
                "acceptance",
                "there were several proposals since its last move; give proposal_number, "
                f"which is {self.proposal.number} for the present one",
            )
        if agent_id in self.accepted_by:
            return self
        agreed = evolve(self, accepted_by=(*self.accepted_by, agent_id))
        if agreed.missing:
            return agreed
        return evolve(agreed, state=NegotiationState.ACCEPTED, ended_at=now, ended_by=agent_id)

    def rejected(self, agent_id: str, number: int | None, now: float) -> NegotiationSession:
        """Return the session ended by a rejection of proposal `number`; None means the current one."""
        self._check_answer(agent_id, "rejection", number)
        self._check_not_bound(agent_id, "rejection")
        return evolve(self, state=NegotiationState.REJECTED, ended_at=now, ended_by=agent_id)

    def _check_move(self, agent_id: str, move: str) -> None:
        check_agent(agent_id)
        if agent_id not in self.participants:
            raise self._refusal_error(agent_id, move, "it is not a participant")
        if self.state is not NegotiationState.PROPOSED:
            raise self._refusal_error(agent_id, move, f"the negotiation has ended: {self.state.value}")

    def _check_answer(self, agent_id: str, move: str, number: int | None) -> None:
        self._check_move(agent_id, move)
        if number is not None and number != self.proposal.number:
            raise self._refusal_error(
                agent_id, move, f"it is for proposal {number}, but the present one is number {self.proposal.number}"
            )
        if agent_id == self.proposal.agent_id:
            raise self._refusal_error(agent_id, move, "the present proposal is its own")

    def _check_not_bound(self, agent_id: str, move: str) -> None:
        if agent_id in self.accepted_by:
            raise self._refusal_error(agent_id, move, "it has accepted the present proposal and is bound to it")

    def _is_only_one_for(self, agent_id: str) -> bool:
        """Return whether the current proposal is the only one that the agent can have meant to accept."""
        own = [proposal.number for proposal in self.proposals if proposal.agent_id == agent_id]
        return self.proposal.number == max(own, default=0) + 1

    def _refusal_error(self, agent_id: str, move: str, reason: str) -> NegotiationRefused:
        return NegotiationRefused(
            f"the {move} of {agent_id!r} in negotiation {self.id!r} is refused: {reason}", self.id
        )

    def _check(self) -> None:
        for names in (self.participants, self.accepted_by):
            if [*names] != agent_ids(names, "participants"):
                raise ValueError("participants or accepted_by names an agent twice")
        numbers = [proposal.number for proposal in self.proposals]
        if not numbers or not all(type(number) is int for number in numbers) or numbers != sorted(set(numbers)):
            raise ValueError("its proposals are missing or not numbered upwards")
        active = {*self.accepted_by, *(proposal.agent_id for proposal in self.proposals)}
        if len(self.participants) < 2 or not active <= {*self.participants}:
            raise ValueError("an agent in it is not a participant")
        is_open = self.state is NegotiationState.PROPOSED
        is_accepted = self.state is NegotiationState.ACCEPTED
        if is_open != (self.ended_at is None) or is_accepted == bool(self.missing):
            raise ValueError("its state does not match its acceptances")
        times = [self.opened_at, *(proposal.at for proposal in self.proposals)]
        times += [time for time in (self.deadline, self.ended_at) if time is not None]
        if not all(is_time(time) for time in times):
            raise ValueError("a time in it is not a number of seconds")
        if self.max_rounds is not None and type(self.max_rounds) is not int:
            raise ValueError("max_rounds is not an int")
