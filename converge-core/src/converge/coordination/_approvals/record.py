"""A decision that waits for approval, as a store holds it: its state machine, and the decision as plain data.

WAITING --approve--> APPROVED --start--> STARTED --finish--> DONE
WAITING --deny--> DENIED
WAITING, APPROVED --timeout, or the end of its attempt--> EXPIRED

DENIED, EXPIRED and DONE are final; the agent is told of each once (`told`). STARTED is stored before the decision is
executed, so it is executed at most once. When a later process of the agent finds it STARTED, it was interrupted, and
nobody knows how far it got.

A decision is stored as `{"type": name, field: value, …}`: a message as its frame (spec/wire-format.md), a
task as the fields that its submitter gives.
"""

from enum import Enum
from typing import Any, Final, cast
lazy from collections.abc import Callable, Iterable, Mapping

from attrs import evolve, field, fields, frozen, has, validators

from converge.coordination._protocols.checks import check_agent, is_time
from converge.coordination.errors import ApprovalRefused
from converge.core._store.updates import Stored, without_empty
from converge.core._types.exact_form import plain_inputs
from converge.core.message import Message
from converge.core.plain import Plain, check_text, pack, unpack_own
from converge.core.task import Task
from converge.core.topic import Topic
from converge.policy.approval import _DECISIONS
lazy from converge.core._tasks.constraints import Constraints
lazy from converge.core.decisions import Decision

MAX_ABOUT = 200
"""An `about` is longer than this only if it is cut, and then ends with a note."""
_MAX_TEXT = 1_000


class ApprovalState(Enum):
    """The state of a decision that needs approval.

    A request goes from WAITING through APPROVED and STARTED to DONE. It can be DENIED while it waits, and EXPIRED until
    it has started.
    """

    WAITING = "waiting"
    APPROVED = "approved"
    STARTED = "started"
    DONE = "done"
    DENIED = "denied"
    EXPIRED = "expired"


@frozen(kw_only=True)
class ApprovalRecord(Stored):
    """One decision of one agent. Times are Unix seconds; from `deadline` on, it cannot be approved.

    `about` describes it in a line, which says so when it is cut; `readable` and `text` have all of it. It belongs to
    attempt `attempt` of the task `task_id`, if these are set. `needs` is the number of people who must approve, and
    `approved_by` has their names so far. `decided_by` and `reason` come from the answer that settled it. `outcome` and
    `error` are those of its execution when it is DONE; when it has EXPIRED, `error` says why. `is_for_user` says that a
    chat has shown it to the user of its task, whose answer is enough. `users` has a digest of each user whose words
    it may hold, since it outlives its task.

    The `params` of a call are its validated values, with its defaults. Outside a journal, `given` then has the
    arguments as its agent wrote them.
    """

    id: str
    agent_id: str
    decision: dict[str, Plain]
    about: str
    asked_at: float
    deadline: float
    task_id: str | None = None
    attempt: int | None = None
    needs: int = field(default=1, validator=[validators.instance_of(int), validators.ge(1)])
    approved_by: list[str] = field(factory=list, validator=validators.deep_iterable(validators.instance_of(str)))
    state: str = ApprovalState.WAITING.value
    decided_by: str | None = None
    decided_at: float | None = None
    reason: str | None = None
    outcome: str | None = None
    error: str | None = None
    ended_at: float | None = None
    told: bool = False
    is_for_user: bool = False
    users: list[str] = field(factory=list)
    given: dict[str, Plain] | None = None

    def to_plain(self) -> dict[str, Plain]:
        """Return the record as plain data."""
        plain = without_empty(super().to_plain(), ["is_for_user", "users"])
        if self.given is None:
            del plain["given"]
        return plain

    def _is_for_chat_user(self, constraints_upwards: Iterable[Constraints]) -> bool:
        """Return whether a chat's `may_approve` lets its user answer alone, even if the chat has not asked yet.

        `constraints_upwards` are those of the request's task, and then of its ancestors: behind a handoff, the chat's
        task is an ancestor.
        """
        if self.needs > 1:
            return False
        for constraints in constraints_upwards:
            tools = constraints.get("may_approve")
            if isinstance(tools, list):
                return self.decision.get("tool_name") in tools
        return False

    def _check_stored(self) -> None:
        check_agent(self.agent_id)
        ApprovalState(self.state)
        if not isinstance(self.decision, dict):
            raise ValueError("the decision in it is not a dict")
        times = (self.asked_at, self.deadline, self.decided_at or 0.0, self.ended_at or 0.0)
        if not all(is_time(time) for time in times):
            raise ValueError("a time in it is not a number of seconds")

    @property
    def standing(self) -> ApprovalState:
        """The stored state. WAITING and APPROVED may be overdue."""
        return ApprovalState(self.state)

    @property
    def readable(self) -> dict[str, Plain]:
        """The whole decision for a person to read, with the fields of a message in place of its frame."""
        return {name: _make_readable(value) for name, value in self.decision.items()}

    @property
    def text(self) -> str:
        """The whole decision in one line, however long."""
        given = self.readable
        kind = str(given.pop("type", ""))
        if kind in DECISIONS:  # in a custom decision, None may mean "no limit"
            given = {name: value for name, value in given.items() if value is not None}
        return f"{kind}({', '.join(f'{name}={value!r}' for name, value in given.items())})"

    @property
    def call_text(self) -> str:
        """Like `text`, but the request of a step reads as its call, such as `refund(order=7)`."""
        match self.readable:
            case {"tool_name": str(name), "params": dict(arguments)} if self.agent_id.startswith("task:"):
                values = [f"{parameter}={value!r}" for parameter, value in plain_inputs(arguments).items()]
                return f"{name}({', '.join(values)})"
        return self.text

    @property
    def is_open(self) -> bool:
        """Whether it waits for an answer, or is approved and waits for its agent."""
        return self.standing in (ApprovalState.WAITING, ApprovalState.APPROVED)

    @property
    def expires_at(self) -> float:
        """When it expires if it is still open. An approval is valid for as long as there was time to answer."""
        return self.deadline if self.decided_at is None else self.decided_at + self.deadline - self.asked_at

    def is_due(self, now: float) -> bool:
        """Return whether its agent has to act on it now."""
        return not self.told and (self.standing is not ApprovalState.WAITING or self.is_overdue(now))

    def is_overdue(self, now: float) -> bool:
        """Return whether it is open and has timed out."""
        return self.is_open and now >= self.expires_at

    def answered(self, *, approve: bool, by: str, reason: str | None, now: float) -> ApprovalRecord:
        """Return the record after a person's answer; repeating an answer changes nothing."""
        check_text(by, "who answers")
        check_text(by := by.strip(), "who answers")
        if reason is not None:
            check_text(reason, "the reason", empty=True)
        state = ApprovalState.APPROVED if approve else ApprovalState.DENIED
        has_approved = by.casefold() in map(str.casefold, self.approved_by)
        if self.is_overdue(now):
            late = "nobody answered" if self.decided_at is None else "it was not executed"
            raise self._refusal_error(f"{late} in time, so it has expired")
        if self.standing is ApprovalState.EXPIRED:
            raise self._refusal_error(f"it is expired: {self.error or 'nobody answered in time'}")
        if self.standing is not ApprovalState.WAITING:
            was_approved = self.standing is not ApprovalState.DENIED
            if was_approved is approve and (self.decided_by == by or has_approved):
                return self
            raise self._refusal_error(f"it is {self.state} by {self.decided_by}")
        settled = evolve(self, state=state.value, decided_by=by, decided_at=now, reason=reason)
        if not approve:
            return evolve(settled, ended_at=now)
        if has_approved:
            return self
        names = [*self.approved_by, by]
        return evolve(self if len(names) < self.needs else settled, approved_by=names)

    def expired(self, now: float) -> ApprovalRecord:
        """Return the record as EXPIRED if it is overdue, or else unchanged."""
        if not self.is_overdue(now):
            return self
        if self.standing is ApprovalState.APPROVED:
            what = "it was approved, but not executed"
        elif self.approved_by:
            what = f"only {len(self.approved_by)} of {self.needs} people approved it"
        else:
            what = "nobody approved it"
        return self.withdrawn(f"{what} within {self.deadline - self.asked_at:.0f} s", now)

    def withdrawn(self, why: str, now: float) -> ApprovalRecord:
        """Return the record as EXPIRED if it is open, or else unchanged."""
        return evolve(self, state=ApprovalState.EXPIRED.value, error=why, ended_at=now) if self.is_open else self

    def started(self, agent_id: str, now: float) -> ApprovalRecord:
        """Return the record as STARTED: the agent is about to execute the decision."""
        self._check_owner(agent_id)
        if (state := self.expired(now).standing) is not ApprovalState.APPROVED:
            raise self._refusal_error(f"it is {state.value}, so it cannot be started")
        return evolve(self, state=ApprovalState.STARTED.value)

    def done(self, agent_id: str, outcome: str, error: str | None, now: float) -> ApprovalRecord:
        """Return the record as DONE, with the outcome of the decision."""
        self._check_owner(agent_id)
        if self.standing is not ApprovalState.STARTED:
            raise self._refusal_error(f"it is {self.state}, so it cannot be finished")
        text = None if error is None else error[:_MAX_TEXT]
        return evolve(self, state=ApprovalState.DONE.value, outcome=outcome, error=text, ended_at=now, told=True)

    def told_to(self, agent_id: str) -> ApprovalRecord:
        """Return the record once its agent knows that it was denied or has expired."""
        self._check_owner(agent_id)
        if self.standing not in (ApprovalState.DENIED, ApprovalState.EXPIRED):
            raise self._refusal_error(f"it is {self.state}, so there is nothing to report to the agent")
        return self if self.told else evolve(self, told=True)

    def _check_owner(self, agent_id: str) -> None:
        if agent_id != self.agent_id:
            raise self._refusal_error(f"it belongs to {self.agent_id!r}, not to {agent_id!r}")

    def _refusal_error(self, reason: str) -> ApprovalRefused:
        return ApprovalRefused(f"approval {self.id!r}: {reason}", self.id)


DECISIONS: Final = _DECISIONS
"""The built-in decisions by the names of their classes."""

_TASK_FIELDS = (
    "id",
    "objective",
    "inputs",
    "outputs",
    "constraints",
    "evaluator",
    "pool_id",
    "required_capabilities",
    "priority",
    "depends_on",
    "idempotency_key",
    "traceparent",
)


def decision_to_plain(decision: Decision) -> dict[str, Plain]:
    """Return a copy of `decision` as plain data.

    Your own decisions must be attrs classes whose fields are plain data, messages or tasks. Raises `TypeError`, which
    names the field, for anything else, and `ValueError` for a message that cannot be encoded.
    """
    kind: type = type(decision)
    if not has(kind):
        raise TypeError(f"{kind.__name__} is not an attrs class, so the decision cannot be stored")
    data: dict[str, Plain] = {"type": kind.__name__}
    for attribute in fields(kind):
        if attribute.name == "type":
            raise TypeError(f"{kind.__name__}.type clashes with the stored name of the decision; rename the field")
        if attribute.metadata.get("converge.stored", True):  # else only the worker's job needs it
            data[attribute.name] = _to_plain(getattr(decision, attribute.name), f"{kind.__name__}.{attribute.name}")
    return data


def decision_from_plain(data: object, kinds: Mapping[str, type[Decision]] = DECISIONS) -> Decision:
    """Restore a decision from the output of `decision_to_plain`. `kinds` maps names to the allowed classes.

    Raises `ValueError` for anything else. A class that is not in `kinds` is never looked up or imported.
    """
    if not isinstance(data, dict):
        raise ValueError(f"a stored decision must be a dict, not {type(data).__name__}")
    given = dict(data)
    name = given.pop("type", None)
    kind = kinds.get(name) if isinstance(name, str) else None
    if kind is None:
        raise ValueError(f"unknown decision {name!r}; known are {', '.join(sorted(kinds))}")
    try:
        return kind(**{key: _from_plain(value) for key, value in given.items()})
    except (TypeError, ValueError, KeyError) as error:
        raise ValueError(f"{name}: {error}") from None


def _to_plain(value: object, where: str) -> Plain:
    write = next((one for kind, one in _WRITERS.items() if isinstance(value, kind)), None)
    if write is not None:
        return write(value)
    copy: Plain = unpack_own(pack(value, where))
    return {_TAG_KEY: "plain", "value": copy} if isinstance(copy, dict) and _TAG_KEY in copy else copy


def _from_plain(value: Any) -> object:  # noqa: ANN401  # as _to_plain returned it
    if not isinstance(value, dict) or _TAG_KEY not in value:
        return value
    return _READERS[value[_TAG_KEY]](value["value"])


def _make_readable(value: Plain) -> Plain:
    match value:
        case {"$": "message", "value": bytes(frame)}:
            try:
                message = Message.from_bytes(frame)
            except ValueError:
                return value
            return {name: cast("Plain", each) for name, each in message.to_dict().items() if each}
        case {"$": "task" | "plain", "value": inner}:
            return inner
    return value


_TAG_KEY = "$"  # the key that marks what is not plain data by itself


def _task_data(task: Task) -> Plain:
    topic = None if task.topic is None else task.topic.to_dict()
    given = {name: getattr(task, name) for name in _TASK_FIELDS} | {"topic": topic}
    return {_TAG_KEY: "task", "value": unpack_own(pack(given, "Task"))}


def _task_from_plain(data: object) -> Task:
    if not isinstance(data, dict):
        raise ValueError(f"a stored task must be a dict, not {type(data).__name__}")
    topic = data.get("topic")
    return Task(**{**data, "topic": None if topic is None else Topic.from_dict(topic)})


_WRITERS: dict[type, Callable[[Any], Plain]] = {
    Message: lambda message: {_TAG_KEY: "message", "value": message.to_bytes()},
    Task: _task_data,
}
_READERS: dict[str, Callable[[Any], object]] = {
    "message": Message.from_bytes,
    "plain": lambda value: value,
    "task": _task_from_plain,
}


def cut_about(text: str) -> str:
    """Return `text` as the `about` of a request, which says so if it is cut."""
    if len(text) <= MAX_ABOUT:
        return text
    return f"{text[:MAX_ABOUT]}… (cut: {len(text)} characters in all)"


def why_refused(record: ApprovalRecord) -> str:
    """Explain a request that was denied or has expired."""
    if record.standing is ApprovalState.EXPIRED:
        return record.error or "it has expired"
    return f"{record.decided_by} denied it" + (f": {record.reason}" if record.reason else "")
