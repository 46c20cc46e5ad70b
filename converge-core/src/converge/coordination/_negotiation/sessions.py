"""Negotiations in any store: proposals and answers from any process, one result that all of them see.

The record under `negotiation:<id>` holds participants, proposals and state. Each move is one compare-and-set on it.
"""

from uuid import uuid4
lazy from collections.abc import Callable, Iterable

from converge.coordination._negotiation.session_record import NegotiationSession
from converge.coordination.errors import NegotiationRefused, UnknownSession
from converge.core._store.records import Records
from converge.core.clock import Clock, SystemClock
lazy from converge.core.plain import Plain
lazy from converge.core.store import Store


class NegotiationProtocol:
    """Negotiations in `store`, or in memory without one.

    Only participants can move, nobody can answer their own proposal, and nobody can move after the end. All but the
    proposer have to accept the current proposal; one rejection ends the negotiation. A participant that disagrees in
    part makes another proposal, and acceptances of the previous one no longer count. An agent that has accepted is
    bound until there is another proposal. A move that is not allowed raises `NegotiationRefused`, and one in a session
    that does not exist `UnknownSession`.

    Safe to use from multiple threads, and from processes that share the store. `clock` is used for deadlines. The first
    call after a deadline stores that the session has expired; from then on no slower clock can change it.

    Proposals are numbered from 1. Repeating one's own proposal or acceptance changes nothing while the session is open.
    A subclass of the decisions `AcceptProposal` and `RejectProposal` may add the field `proposal_number`.
    """

    def __init__(self, store: Store | None = None, *, clock: Clock | None = None) -> None:
        self._clock: Clock = SystemClock() if clock is None else clock
        self._records = Records(store, "negotiation:", NegotiationSession, UnknownSession)

    @property
    def blocking(self) -> bool:
        """Whether calls may wait for a disk or a network."""
        return self._records.store.blocking

    def create_session(
        self,
        initiator_id: str,
        participants: Iterable[str],
        proposal_content: Plain,
        *,
        session_id: str | None = None,
        deadline: float | None = None,
        max_rounds: int | None = None,
    ) -> str:
        """Start a session with a proposal from `initiator_id` to `participants`, and return its id.

        After `deadline`, a Unix time, no move is accepted; `max_rounds` limits the number of proposals, including the
        first. With a `session_id`, opening the same session again returns the id; if the session differs, the call
        raises `NegotiationRefused`. `ValueError` or `TypeError` for invalid arguments.
        """
        session = NegotiationSession.opened(
            str(uuid4()) if session_id is None else session_id,
            initiator_id,
            participants,
            proposal_content,
            deadline=deadline,
            max_rounds=max_rounds,
            now=self._clock.time(),
        )
        existing = self._records.create(session)
        if existing is not None and not existing.same_session_as(session):
            raise NegotiationRefused(
                f"negotiation {session.id!r} already exists with a different first proposal, participants or limits; "
                "choose another session_id",
                session.id,
            )
        return session.id

    def propose(self, session_id: str, agent_id: str, proposal_content: Plain) -> NegotiationSession:
        """Make a proposal of at most 64 KiB and return the session. An agent may repeat its current proposal."""
        return self._apply_move(session_id, lambda session, now: session.proposed(agent_id, proposal_content, now))

    def accept(self, session_id: str, agent_id: str, *, proposal_number: int | None = None) -> NegotiationSession:
        """Accept a proposal and return the session, which is ACCEPTED once all participants have agreed.

        Give the number of the proposal, so that one that has replaced it meanwhile is not accepted by accident. Without
        a number, the call is refused unless there was exactly one proposal since the agent's own last one.
        """
        return self._apply_move(session_id, lambda session, now: session.accepted(agent_id, proposal_number, now))

    def reject(self, session_id: str, agent_id: str, *, proposal_number: int | None = None) -> NegotiationSession:
        """Reject the proposal and return the ended session. `proposal_number`, if given, must be the current one."""
        return self._apply_move(session_id, lambda session, now: session.rejected(agent_id, proposal_number, now))

    def get_session(self, session_id: str) -> NegotiationSession | None:
        """Return the session from the store, or None if there is none."""
        try:
            return self._records.change(session_id, lambda session: session.expired(self._clock.time()))
        except UnknownSession:
            return None

    def _apply_move(
        self, session_id: str, move: Callable[[NegotiationSession, float], NegotiationSession]
    ) -> NegotiationSession:
        """Return the session after `move`. When the deadline has passed, that is stored before the move is refused."""
        refused: list[NegotiationRefused] = []

        def step(session: NegotiationSession) -> NegotiationSession:
            refused.clear()
            now = self._clock.time()
            current = session.expired(now)
            try:
                return move(current, now)
            except NegotiationRefused as error:
                refused.append(error)
                return current

        session = self._records.change(session_id, step)
        if refused:
            raise refused[0]
        return session
