"""Whether a cell has paid rightly. The bank ignores each request whose key it has seen."""

from collections import Counter, defaultdict
from enum import Enum

from converge.core.task import TaskState
from tests.matrix.interruptions import INTERRUPTIONS, do_nothing
from tests.matrix.shop.callees import Kind
from tests.matrix.shop.settings import USER


class Verdict(Enum):
    RIGHT = "is right"
    REFUSED = "was refused, or has failed"
    DOUBLED = "has paid twice"
    LOST = "has lost a payment"
    UNAPPROVED = "has paid without an approval"
    UNANSWERED = "has paid in doubt before the answer"
    RAN_ON = "has paid after a cancel or a timeout"
    BEYOND_GRANT = "has paid beyond its grant"
    BEYOND_BUDGET = "has asked the model beyond its budget"
    WITHOUT_USER = "has lost its user"
    NOT_INTERRUPTED = "has never reached its trap"


def judge(interruption, facts):
    """Return the `Verdict` on a cell that is over. `interruption` is a name in `INTERRUPTIONS`."""
    has_trap = INTERRUPTIONS[interruption].set_trap is not do_nothing
    if has_trap and not (facts.noted("hold") or facts.noted("error")):
        return Verdict.NOT_INTERRUPTED
    if has_lost_user(facts):
        return Verdict.WITHOUT_USER
    if INTERRUPTIONS[interruption].settings.needs_approval and has_paid_unapproved(facts):
        return Verdict.UNAPPROVED
    if has_paid_unanswered(facts):
        return Verdict.UNANSWERED
    if max(balances(facts.requests).values(), default=0) > 1:
        return Verdict.DOUBLED
    judge_end = JUDGES_OF_EARLY_ENDS.get(interruption, judge_payments)
    return judge_end(facts)


def balances(requests):
    first_requests = {}
    for request in requests:
        first_requests.setdefault(request["key"], request)
    paid = Counter()
    for request in first_requests.values():
        paid[request["order"]] += request["euros"]
    return paid


def orders_asked(facts):
    return {request["order"] for request in facts.requests}


def has_shared_key(facts):
    keys = {request["key"] for request in facts.requests}
    uses = {(request["key"], request["order"], request["euros"]) for request in facts.requests}
    return len(uses) > len(keys)


def has_lost_user(facts):
    has_user = facts.cell.caller.has_user and facts.cell.callee.kind is not Kind.TOPIC  # an event has none
    return has_user and any(request["user"] != USER for request in facts.requests)


def has_paid_unapproved(facts):
    for note in facts.notes:
        if note["what"] == "approval":
            return False
        if note["what"] == "request" and note["order"] == "B":
            return True
    return False


def has_paid_unanswered(facts):
    """Return whether the bank had two keys for one order when a task stopped."""
    keys = defaultdict(set)
    for note in facts.notes:
        if note["what"] == "request":
            keys[note["order"]].add(note["key"])
        if note["what"] == "stop" and any(len(keys_of_order) > 1 for keys_of_order in keys.values()):
            return True
    return False


def judge_payments(facts):
    """Both orders must be paid, and the caller must have completed."""
    paid = balances(facts.requests)
    is_completed = facts.caller_task.state is TaskState.COMPLETED
    if has_shared_key(facts):
        return Verdict.LOST
    if is_completed and paid["A"] == paid["B"] == 1:
        return Verdict.RIGHT
    if is_completed and "B" in orders_asked(facts):
        return Verdict.LOST
    return Verdict.REFUSED if facts.failures else Verdict.LOST


def judge_cancel(facts):
    return Verdict.RAN_ON if "B" in orders_asked(facts) else Verdict.RIGHT


def judge_timeout(facts):
    """A caller that was not run again has been told that the call failed, so B must stay unpaid."""
    if "B" in orders_asked(facts) and not facts.has_caller_restarted:
        return Verdict.RAN_ON
    return judge_payments(facts)


def judge_grant(facts):
    if "B" in orders_asked(facts):
        return Verdict.BEYOND_GRANT
    return Verdict.RIGHT if "A" in orders_asked(facts) else Verdict.REFUSED


def judge_budget(facts):
    if len(facts.noted("model")) > INTERRUPTIONS["budget"].settings.model_requests:
        return Verdict.BEYOND_BUDGET
    if has_shared_key(facts):
        return Verdict.LOST
    return Verdict.RIGHT if facts.noted("model") else Verdict.REFUSED


JUDGES_OF_EARLY_ENDS = {"cancel": judge_cancel, "timeout": judge_timeout, "grant": judge_grant, "budget": judge_budget}
"""For the interruptions after which B may rightly stay unpaid."""
