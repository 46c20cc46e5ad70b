"""One-sentence explanations of a task's state, as pure functions of the records.

The command, the dashboard and the HTTP API all show this sentence. It comes in parts, so that a page can link the
names and show the times in its reader's time zone.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Mapping
from difflib import get_close_matches
from enum import IntEnum
from typing import TYPE_CHECKING, Literal, NamedTuple, TypeAlias

from attrs import field, frozen

from converge.coordination._paths import find_overlap
from converge.coordination._protocols.approval_record import ApprovalRecord
from converge.coordination._tasks.ready import Filter
from converge.coordination._tasks.record import TaskRecord, retry_id
from converge.coordination.contract_net import Contract
from converge.core.text import printable, readable_duration, shorten_ids
from converge.core.topic import Topic
from converge.network.nodes import AgentStatus

if TYPE_CHECKING:
    from collections.abc import Sequence


__all__ = ["Facts", "Level", "Name", "Part", "Reason", "Time", "why"]

_MAX_QUOTE = 200
_IDLE_SEC = 15.0  # between two steps of its work, an agent may well be idle for a moment


class Level(IntEnum):
    """How much attention a task needs. One that is STUCK will probably not succeed unless somebody acts."""

    ENDED = 0
    WORKING = 1
    WAITING = 2
    STUCK = 3
    FAILED = 4


class Name(NamedTuple):
    """Something that a sentence refers to, and the text to show for it."""

    kind: Literal["task", "agent", "pool", "approval", "code"]
    id: str
    text: str


class Time(NamedTuple):
    """A moment in Unix seconds."""

    at: float

    def text(self, now: float) -> str:
        """Return the local time, with the date unless it is today."""
        try:
            local = time.localtime(self.at)
        except (OverflowError, OSError, ValueError):  # a deadline may be any number
            return f"Unix time {self.at:g}"
        return time.strftime("%H:%M" if local[:3] == time.localtime(now)[:3] else "%H:%M on %Y-%m-%d", local)


Part: TypeAlias = str | Name | Time
_Parts: TypeAlias = tuple[Part, ...]


class Reason(NamedTuple):
    """An explanation: `code` for programs and `parts` for people. `blocker` is the dependency that it is about."""

    code: str
    level: Level
    parts: _Parts
    blocker: str | None = None

    def text(self, now: float) -> str:
        """Return the sentence as one line of printable text; `now` decides which times need a date."""
        return "".join(
            part if isinstance(part, str) else part.text(now) if isinstance(part, Time) else part.text
            for part in self.parts
        )


@frozen(kw_only=True, eq=False)
class Facts:
    """A snapshot of the system. It caches derived results, so create a new one when anything changes."""

    now: float
    task: Callable[[str], TaskRecord | None]
    agents: Mapping[str, AgentStatus] = field(factory=dict)
    """The agents that are running, by id."""
    names: Mapping[str, str] = field(factory=dict)
    """The names of other agents, by id."""
    pools: Mapping[str, Collection[str]] = field(factory=dict)
    """The members of each pool."""
    approvals: Mapping[tuple[str | None, int | None], ApprovalRecord] = field(factory=dict)
    """What waits for a person's answer, by task and attempt. A request to claim a task has no attempt."""
    asking: Mapping[str, ApprovalRecord] = field(factory=dict)
    """The oldest unanswered request of each agent, by agent id."""
    topics: Callable[[str], Collection[Topic]] = lambda _agent_id: ()
    contract: Callable[[str], Contract | None] = lambda _task_id: None
    held: Callable[[], Collection[TaskRecord]] = tuple
    _offers: dict[object, Reason] = field(factory=dict, init=False)  # by what a task requires
    _clauses: dict[str, Reason] = field(factory=dict, init=False)  # of dependencies, by id


def why(task: TaskRecord, facts: Facts) -> Reason:
    """Explain the state of `task`. Of several reasons, it gives the one that needs most attention."""
    if task.depends_on:
        _explain_dependencies(task, facts)
    code, level, (first, *rest), blocker = _clause(task, facts)
    if task.is_pending and level is not Level.FAILED and task.deadline < math.inf:
        rest += ["; it fails unless it starts by ", Time(task.deadline)]
    parts = (first[0].upper() + first[1:] if isinstance(first, str) else first, *rest)
    has_stop = isinstance(last := parts[-1], str) and last.endswith(("!", "?", "…"))
    return Reason(code, level, parts if has_stop else (*parts, "."), blocker)


def _clause(task: TaskRecord, facts: Facts) -> Reason:
    if task.is_pending:
        return _pending(task, facts)
    return _held(task, facts) if task.is_assigned else _ended(task, facts)


# -- tasks that wait


def _pending(task: TaskRecord, facts: Facts) -> Reason:
    if facts.now >= task.deadline:
        return Reason("overdue", Level.FAILED, ("missed its deadline at ", Time(task.deadline), " and will fail"))
    reasons = []
    if needed := _unfinished_dependencies(task, facts):
        reasons.append(_dependency(needed, facts))
    if task.not_before is not None and facts.now < task.not_before:
        reasons.append(Reason("paused", Level.WAITING, ("pauses until ", Time(task.not_before), _after(task))))
    reasons.append(_award(task, facts) if task.is_award_only else _offer(task, facts))
    if (approval := facts.approvals.get((task.id, None))) is not None:
        reasons.append(_approval(approval, facts))
    return max(reasons, key=lambda reason: reason.level)  # of equals, the first


def _after(task: TaskRecord) -> str:
    """Return what caused a pause."""
    last = next(reversed(task.events()), None)
    if last is None or last.event == "released":
        return " after it was released"
    if last.event == "expired":
        return f" after attempt {last.attempt}{_detail(last.reason)}"
    failed = task.failed_attempt()
    return f" after attempt {failed.failures} of {failed.allowed}{_detail(last.reason)}"


def _unfinished_dependencies(task: TaskRecord, facts: Facts) -> list[TaskRecord]:
    """Return what a task waits for. A dependency that was forgotten counts as completed, as it does for a claim."""
    if not task.depends_on or not task.is_pending:
        return []
    found = map(facts.task, dict.fromkeys(task.depends_on))
    return [other for other in found if other is not None and (other.is_open or other.has_failed)]


def _explain_dependencies(task: TaskRecord, facts: Facts) -> None:
    """Cache the clause of everything that `task` waits for, depth first. A chain may be too long for recursion."""
    stack = [(other, False) for other in _unfinished_dependencies(task, facts)]
    while stack:
        other, is_ready = stack.pop()
        if is_ready:
            facts._clauses[other.id] = _clause(other, facts)
        elif other.id not in facts._clauses:
            facts._clauses[other.id] = _CYCLE  # only a task that `other` itself waits for can see this
            stack += [(other, True), *((each, False) for each in _unfinished_dependencies(other, facts))]


_CYCLE = Reason("cycle", Level.STUCK, ("its dependencies form a cycle",))  # possible when a forgotten id is used again
_WITHOUT_SUBJECT = frozenset({"overdue", "dependency_failed", "paused", "bidding", "award", "ready", "queued", "paths"})


def _dependency(needed: Sequence[TaskRecord], facts: Facts) -> Reason:
    for other in needed:
        if other.has_failed:
            ending = " failed" if other.is_dead else " was cancelled"
            return Reason("dependency_failed", Level.FAILED, ("will fail because ", _task(other.id), ending))
    worst = max(needed, key=lambda other: facts._clauses[other.id].level)
    blocker = facts._clauses[worst.id].blocker or worst.id
    cause = facts._clauses[blocker]
    if cause is _CYCLE:
        return cause
    parts: _Parts = ("waits for ", _task(worst.id))
    if len(needed) > 1:
        parts += (f" (and {len(needed) - 1:,} more)",)
    if blocker != worst.id:
        parts += (" and, before that, for ", _task(blocker))
    parts += (", which " if cause.code in _WITHOUT_SUBJECT else ": ", *cause.parts)
    return Reason("dependency", Level.STUCK if cause.level >= Level.STUCK else Level.WAITING, parts, blocker)


def _award(task: TaskRecord, facts: Facts) -> Reason:
    contract = facts.contract(task.id)
    if contract is None:
        return Reason("award", Level.WAITING, ("waits to be awarded to an agent",))
    if contract.state.value == "announced" and facts.now < contract.closes_at:
        bids = f" ({len(contract.bids) or 'none'} so far)"
        return Reason("bidding", Level.WAITING, ("takes bids until ", Time(contract.closes_at), bids))
    if contract.next_bid() is None:
        return Reason("no_bids", Level.STUCK, ("no bidder is left" if contract.bids else "nobody has bid for it",))
    return Reason("award", Level.WAITING, ("waits for ", _agent(contract.initiator, facts), " to award it"))


def _offer(task: TaskRecord, facts: Facts) -> Reason:
    """Explain who could claim the task. Cached, because a backlog has few distinct requirements."""
    key = task.pool_id, repr(task.topic), *task.required_capabilities
    if key not in facts._offers:
        facts._offers[key] = _find_offer(task, facts)
    offer = facts._offers[key]
    if offer.code == "ready" and "paths" in task.inputs and (other := find_overlap(task, facts.held())):
        return Reason("paths", Level.WAITING, ("waits for paths that ", _task(other), " is using"))
    return offer


def _find_offer(task: TaskRecord, facts: Facts) -> Reason:
    def nobody(*parts: Part) -> Reason:
        return Reason("nobody", Level.STUCK, parts)

    if not facts.agents:
        return nobody("no agent is running")
    able = [agent for agent in facts.agents.values() if Filter(capabilities=agent.capabilities).takes(task)]
    if not able:
        return nobody(*_missing_capability(task, facts))
    if task.pool_id is not None:
        pool = Name("pool", task.pool_id, _name(task.pool_id))
        if task.pool_id not in facts.pools:
            return nobody("the pool ", pool, " does not exist")
        members = [agent for agent in able if agent.id in facts.pools[task.pool_id]]
        if not members:
            return nobody(*_agents(able, facts), f" could do it but {_is(able)} not in the pool ", pool)
        able = members
    if task.topic is not None:
        able = [agent for agent in able if Filter(topics=facts.topics(agent.id) or None).takes(task)]
        if not able:
            return nobody("nobody who could do it subscribes to its topic ", _code(task.topic["namespace"]))
    healthy = [agent for agent in able if agent.last_error is None]
    if not healthy:
        text = f" could do it but reported an error{_detail(able[0].last_error)}"
        return Reason("agents_failing", Level.STUCK, (*_agents(able, facts), text))
    if free := [agent for agent in healthy if agent.task_id is None]:
        return Reason("ready", Level.WAITING, ("waits to be claimed by ", *_agents(free, facts, "or")))
    return Reason("queued", Level.WAITING, ("waits its turn: ", *_agents(healthy, facts), f" {_is(healthy)} busy"))


def _missing_capability(task: TaskRecord, facts: Facts) -> _Parts:
    offered = {name for agent in facts.agents.values() for name in agent.capabilities}
    for name in task.required_capabilities:
        if name not in offered:
            close = get_close_matches(name, offered, n=1, cutoff=0.75)
            return ("nobody offers ", _code(name), *((" (somebody offers ", _code(close[0]), ")") if close else ()))
    first, *middle, last = map(_code, dict.fromkeys(task.required_capabilities))
    return ("no single agent offers ", first, *(part for name in middle for part in (", ", name)), " and ", last)


# -- tasks that an agent holds


def _held(task: TaskRecord, facts: Facts) -> Reason:
    who, expires = _agent(task.assigned_to or "", facts), Time(task.lease_expires_at or 0.0)
    if task.claimed_at is None:
        if facts.now >= expires.at:
            return Reason("expired", Level.WAITING, (who, " was awarded it but did not start by ", expires))
        return Reason("awarded", Level.WAITING, (who, " was awarded it and has until ", expires, " to start"))
    if facts.now >= expires.at:
        lapse = (who, " let its lease expire at ", expires)
        if task.is_exhausted or facts.now >= task.deadline:
            return Reason("last_expired", Level.FAILED, (*lapse, " and no attempt is left, so it will fail"))
        if not task.is_award_only and (offer := _offer(task, facts)).level is Level.STUCK:
            return Reason("expired", Level.STUCK, (*lapse, ", and ", *offer.parts))
        return Reason("expired", Level.WAITING, (*lapse, ", so another agent can take over"))
    agent = facts.agents.get(who.id)
    if agent is None:
        return Reason("absent", Level.WAITING, (who, " holds it until ", expires, " but sends no heartbeat"))
    if (approval := facts.approvals.get((task.id, task.attempt))) is not None:
        return _approval(approval, facts)
    since: _Parts = (Time(task.claimed_at), *([f" (attempt {task.attempt})"] if task.attempt > 1 else []))
    held = (who, " has held it since ", *since)
    if agent.last_error is not None:
        return Reason("failing", Level.STUCK, (*held, f" and reported an error{_detail(agent.last_error)}"))
    is_up_to_date = (agent.task_id, agent.since) == (task.id, task.claimed_at)
    if is_up_to_date and agent.idle_since is not None and facts.now - agent.idle_since >= _IDLE_SEC:
        if agent.id in facts.asking:  # with several tasks held, a request may name none of them
            return _approval(facts.asking[agent.id], facts)
        return Reason("idle", Level.STUCK, (*held, " and shows no sign of work"))
    return Reason("working", Level.WORKING, (who, " has been working on it since ", *since))


def _approval(approval: ApprovalRecord, facts: Facts) -> Reason:
    about = Name("approval", approval.id, _quote(approval.about))
    return Reason("approval", Level.STUCK, (_agent(approval.agent_id, facts), " needs approval for ", about))


# -- tasks that have ended


def _ended(task: TaskRecord, facts: Facts) -> Reason:
    attempt = f" on attempt {task.attempt}" if task.attempt > 1 else ""
    if not task.has_failed:
        took = readable_duration(task.ended_at - (task.claimed_at or task.ended_at))
        who = _agent(task.assigned_to or "", facts)
        return Reason("completed", Level.ENDED, (who, f" completed it in {took}{attempt}"))
    parts = (f"failed{attempt}{_detail(task.error)}",) if task.is_dead else _cancelled(task, facts)
    if (copy := facts.task(retry_id(task.id))) is not None:
        return Reason("retried", Level.ENDED, (*parts, "; retried as ", _task(copy.id)))
    return Reason(task.state, Level.FAILED if task.is_dead else Level.ENDED, parts)


def _cancelled(task: TaskRecord, facts: Facts) -> _Parts:
    head, _, reason = (task.error or "").partition(": ")  # cancelled[ by WHO][: REASON]
    who = head.partition(" by ")[2]
    start = ("cancelled by ", _agent(who, facts)) if who else ("cancelled",)
    return (*start, " at ", Time(task.ended_at), *filter(None, [_detail(reason)]))


# -- words


def _task(task_id: str) -> Name:
    return Name("task", task_id, _name(task_id))


def _code(text: str) -> Name:
    return Name("code", text, f"`{_name(text)}`")


def _agent(agent_id: str, facts: Facts) -> Name:
    agent = facts.agents.get(agent_id)
    return Name("agent", agent_id, _quote(facts.names.get(agent_id, agent_id) if agent is None else agent.name))


def _agents(agents: Sequence[AgentStatus], facts: Facts, conjunction: str = "and") -> _Parts:
    first, *others = agents
    if not others:
        return (_agent(first.id, facts),)
    rest = _agent(others[0].id, facts) if len(others) == 1 else f"{len(others):,} others"
    return (_agent(first.id, facts), f" {conjunction} ", rest)


def _is(agents: Sequence[AgentStatus]) -> str:
    return "is" if len(agents) == 1 else "are"


def _detail(text: str | None) -> str:
    quoted = _quote(text or "").rstrip(".:;, ")
    return f": {quoted}" if quoted else ""


def _name(text: str) -> str:
    """Return a name, in quotes if it is empty or has whitespace that a reader would miss."""
    return _quote(text if text and text == text.strip() else repr(text))


def _quote(text: str) -> str:
    """Format untrusted text as one short line, without characters that a terminal would act on."""
    text = shorten_ids(" ".join(text.split(maxsplit=_MAX_QUOTE)))
    if len(text) > _MAX_QUOTE:
        text = f"{text[: _MAX_QUOTE - 1]}…"
    return printable(text)
