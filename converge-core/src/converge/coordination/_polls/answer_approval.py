"""Votes and bids that need a person's approval."""

from uuid import uuid4

from attrs import evolve

from converge.coordination._approvals.record import ApprovalState, why_refused
from converge.coordination._polls.calls import Call, Calls
from converge.coordination._polls.poll_store import has_ended
from converge.core.agent import Outcome
from converge.core.decisions import SubmitBid, Vote
lazy from converge.coordination._approvals.approvals import Approvals
lazy from converge.policy.approval import ApprovalPolicy


def hold_answer(
    approvals: Approvals, policy: ApprovalPolicy, agent_id: str, decision: Vote | SubmitBid
) -> Outcome | None:
    """Have a vote or a bid wait for approval, if it answers a poll request. Return "waiting" or "refused".

    Return None if the agent has no poll request and the poll has not ended; the caller then queues the decision like
    any other. All keys of a name share one approval, and its denial.
    """
    calls = Calls(approvals._records.store)
    poll, answer = (
        (decision.vote_id, decision.option) if isinstance(decision, Vote) else (decision.auction_id, decision.amount)
    )
    if (call := calls.find(poll, agent_id)[1]) is None:
        return Outcome(decision, "refused", error="it comes too late") if has_ended(calls.store, poll) else None

    def is_awaited(known: Call) -> bool:
        return known.is_open and known.by in (None, agent_id)

    record = approvals.get(call.approval) if call.approval is not None and is_awaited(call) else None
    if record is not None and record.standing is ApprovalState.DENIED:
        return Outcome(decision, "refused", error=why_refused(record))
    # This key takes over an approval that is still open, or that was granted to another key of the name.
    if record is not None and (record.is_open or (record.agent_id != agent_id and record.approved_by)):
        approvals._take_over(record.id, agent_id)
        return Outcome(decision, "waiting", value=record.id)
    # Stored in the poll request first, so that a crash leaves no approval that nobody follows.
    approval_id = str(uuid4())
    noted = calls.change([call], lambda it: evolve(it, approval=approval_id) if is_awaited(it) else it)
    if not noted or noted[0].approval != approval_id:
        return Outcome(decision, "refused", error=f"its {call.kind} is no longer awaited from this key")
    about = f"the {call.kind} {answer!r:.60} in pool {call.pool!r} on {call.question!r}"
    approvals._ask(approval_id, agent_id, decision, about, policy.timeout_sec, needs=policy.needs, users=call.users)
    if not calls.change([call], lambda it: it):  # a poll request that has ended meanwhile withdraws it there
        approvals.withdraw(approval_id, f"its {call.kind} is no longer awaited")
    return Outcome(decision, "waiting", value=approval_id)
