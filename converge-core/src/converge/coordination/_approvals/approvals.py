"""Decisions that wait for the approval of a person, in any store."""

import logging
import math
import threading
from contextlib import suppress
from typing import Any, cast
from uuid import uuid4
lazy from collections.abc import Awaitable, Callable, Iterable, Iterator

from attrs import evolve

from converge.coordination._approvals.record import (
    ApprovalRecord,
    ApprovalState,
    cut_about,
    decision_to_plain,
)
from converge.coordination._protocols.checks import bounded, check_agent
from converge.coordination._protocols.deadlines import Deadlines
from converge.coordination.errors import ApprovalRefused, ForeignRecord, UnknownApproval
from converge.core._store.records import PagedFollower, Records
from converge.core._store.task_layout import TASK, wake_up
from converge.core._tasks.constraints import parent_of
from converge.core._tasks.user_notes import users_of_task
from converge.core.clock import Clock, SystemClock
from converge.core.decisions import InvokeTool
from converge.core.errors import StoreError
from converge.core.store import DELETED
from converge.core.text import command_text
from converge.observability._run_log import log_advice
lazy from converge.core._tasks.constraints import Constraints
lazy from converge.core.decisions import Decision
lazy from converge.core.store import Change, Store

DEFAULT_APPROVAL_TIMEOUT_SEC = 86_400.0
"""How long a decision waits for an answer: a day."""
MAX_WAITING = 100
"""How many decisions of one agent may wait at the same time."""
MAX_DECISION_BYTES = 262_144
"""The maximum encoded size of a decision."""

_PREFIX = "approval:"
_OF_TASK = "task:"  # begins the agent id of a request that belongs to a step, whichever worker runs it
_log = logging.getLogger("converge.coordination.approvals")


class Approvals:
    """The decisions in `store` that wait for approval, or in memory without a store.

    Each is a record under `approval:<id>`; `ApprovalState` describes its states. One denial is final. An answer
    that comes too late raises `ApprovalRefused`, and one about an unknown id `UnknownApproval`. Anyone who can write to
    the store can answer; the name given in `by` is stored and not checked. Safe to use from multiple threads, and from
    processes that share the store.
    """

    def __init__(self, store: Store | None = None, *, clock: Clock | None = None) -> None:
        self._clock: Clock = SystemClock() if clock is None else clock
        self._records = Records(store, _PREFIX, ApprovalRecord, UnknownApproval)
        self._follower = PagedFollower(self._records.store, _PREFIX)
        self._open: dict[str, ApprovalRecord] = {}  # only an index; the store is authoritative
        self._by_agent: dict[str, dict[str, ApprovalRecord]] = {}
        self._due_at: dict[str, float] = {}  # by agent
        self._waiting = Deadlines()
        self._lock = threading.Lock()

    @property
    def blocking(self) -> bool:
        """Whether calls may wait for a disk or a network."""
        return self._records.store.blocking

    def approve(self, approval_id: str, *, by: str, reason: str | None = None) -> ApprovalRecord:
        """Approve the decision. Once it has all the approvals it `needs`, its agent executes it once."""
        return self._store_answer(approval_id, approve=True, by=by, reason=reason)

    def deny(self, approval_id: str, *, by: str, reason: str | None = None) -> ApprovalRecord:
        """Deny the decision; the agent gets `reason`."""
        return self._store_answer(approval_id, approve=False, by=by, reason=reason)

    def get(self, approval_id: str) -> ApprovalRecord | None:
        """Return the record from the store, or None if there is none."""
        return self._records.find(approval_id)

    def waiting(self) -> list[ApprovalRecord]:
        """Return the decisions that wait for an answer, oldest first."""
        with self._lock:
            self._follow()
            found = [self._open[approval_id] for approval_id in self._waiting.after(self._clock.time())]
        return sorted(found, key=lambda record: (record.asked_at, record.id))

    def all(self) -> list[ApprovalRecord]:
        """Return all records that are kept, including those that have ended, oldest first."""
        store = self._records.store
        found = []
        for key, (value, _) in store.get_many(store.list(_PREFIX)).items():
            record = None if value is None else self._decode_or_warn(key, value)
            if record is not None:
                found.append(record)
        return sorted(found, key=lambda record: (record.asked_at, record.id))

    def ask(
        self,
        agent_id: str,
        decision: Decision,
        *,
        about: str | None = None,
        timeout_sec: float = DEFAULT_APPROVAL_TIMEOUT_SEC,
        needs: int = 1,
        task_id: str | None = None,
        attempt: int | None = None,
    ) -> str:
        """Ask for approval of `decision` and return the id of the request, which expires after `timeout_sec` seconds.

        The other arguments are fields of `ApprovalRecord`; `about` is the text of the decision by default. Raises
        `ApprovalRefused` when 100 decisions of the agent already wait, and `TypeError` or `ValueError` for a
        decision that cannot be stored.

        A message in the decision has to be unsigned: it gets its time and signature when it is sent. A decision of your
        own is an attrs class without a field `type`, and the executor needs a handler for it.
        """
        approval_id = str(uuid4())
        self._ask(approval_id, agent_id, decision, about, timeout_sec, needs=needs, task_id=task_id, attempt=attempt)
        return approval_id

    def _ask(
        self, approval_id: str, agent_id: str, decision: Decision, about: str | None, timeout_sec: float, **fields: Any
    ) -> None:
        check_agent(agent_id)
        if not 0 < timeout_sec < float("inf"):
            raise ValueError(f"timeout_sec must be a finite number above 0, not {timeout_sec!r}")
        if len([one for one in self.of_agent(agent_id) if one.standing is ApprovalState.WAITING]) >= MAX_WAITING:
            raise ApprovalRefused(f"{MAX_WAITING} decisions of {agent_id!r} already wait for approval", approval_id)
        self._create(approval_id, agent_id, decision, about, timeout_sec, **fields)

    def _take_over(self, approval_id: str, agent_id: str) -> ApprovalRecord | None:
        """Give the request for a vote or a bid, if it exists, to the key that now answers for its name.

        An execution that was interrupted or refused is repeated, since a seat's answer counts only once.
        """

        def taken(_: str, record: ApprovalRecord | None) -> ApprovalRecord | None:
            if record is not None and record.standing in (ApprovalState.STARTED, ApprovalState.DONE):
                again = {"state": ApprovalState.APPROVED.value, "outcome": None, "error": None, "ended_at": None}
                return evolve(record, agent_id=agent_id, told=False, **again)  # type: ignore[arg-type]  # as the fields are
            return record if record is None or record.agent_id == agent_id else evolve(record, agent_id=agent_id)

        return self._records.change_many([approval_id], taken).get(approval_id)

    def _ask_for_step(self, approval_id: str, task_id: str, decision: Decision, timeout_sec: float, needs: int) -> None:
        """Like `ask`, once for each id. The answer wakes the task."""
        self._create(approval_id, (_OF_TASK + task_id)[:250], decision, None, timeout_sec, needs=needs, task_id=task_id)

    def _close(self, approval_id: str, why: str) -> None:
        """End the request of a step, if it exists. `why` is the reason if it is still open."""
        with suppress(UnknownApproval, ForeignRecord):
            self._records.change(
                approval_id, lambda one: one if one.told else evolve(one.withdrawn(why, self._clock.time()), told=True)
            )

    def _leave_to_user(self, approval_id: str) -> None:
        """Record that a chat has asked the user of the request's task. If one person is enough, no staff is needed."""

        def change(record: ApprovalRecord) -> ApprovalRecord:
            is_user_enough = record.standing is ApprovalState.WAITING and record.needs == 1
            return evolve(record, is_for_user=True) if is_user_enough and not record.is_for_user else record

        self._records.change(approval_id, change)

    def _leave_to_staff(self, approval_id: str) -> None:
        """Take back `_leave_to_user`, because the chat no longer lets its user answer."""
        self._records.change(approval_id, lambda record: evolve(record, is_for_user=False))

    def _take_answer(self, approval_id: str) -> ApprovalRecord:
        """Return the request of a step, and end it if it is answered or overdue. DONE means that the step may run."""

        def taken(record: ApprovalRecord) -> ApprovalRecord:
            now = self._clock.time()
            owner = record.agent_id
            record = record.expired(now)
            if record.standing is ApprovalState.APPROVED:
                return record.started(owner, now).done(owner, "done", None, now)
            return record if record.is_open or record.told else record.told_to(owner)

        return self._records.change(approval_id, taken)

    def _note_refusal(self, approval_id: str, why: str) -> None:
        """After `_take_answer`: record that the approved step has not run after all."""
        self._records.change(approval_id, lambda record: evolve(record, outcome="refused", error=why))

    def _create(
        self, approval_id: str, agent_id: str, decision: Decision, about: str | None, timeout_sec: float, **fields: Any
    ) -> None:
        data = bounded(decision_to_plain(decision), MAX_DECISION_BYTES, "the decision")
        assert isinstance(data, dict)  # a copy of one
        now = self._clock.time()
        if (task_id := fields.get("task_id")) is not None:
            fields["users"] = users_of_task(next(self._constraints_upwards(task_id), None) or {})
        record = ApprovalRecord(
            id=approval_id,
            agent_id=agent_id,
            decision=data,
            about="",
            asked_at=now,
            deadline=now + timeout_sec,
            **fields,
        )
        about = cut_about(record.text if about is None else about)
        if self._records.create(evolve(record, about=about)) is None:
            self._log_wait(record, decision)

    def _log_wait(self, record: ApprovalRecord, decision: Decision) -> None:
        """Say how to answer a new request. Its arguments may be secret, so they stay out of the log."""
        who = f"agent {record.agent_id[:8]}" if record.task_id is None else f"task {record.task_id}"
        what = decision.tool_name if isinstance(decision, InvokeTool) else type(decision).__name__
        if record._is_for_chat_user(self._constraints_upwards(record.task_id)):
            _log.info("%s waits for its user to approve %r in a chat", who, what)
            return
        how = f"read it with `converge approvals list`, then run `{command_text('approvals approve', record.id[:8])}`"
        if not getattr(self._records.store, "shared", False):  # no command can reach the memory of this process
            how = f'call Approvals(app.tasks.store).approve("{record.id}", by="NAME")'
        log_advice(_log, "%s waits for a person to approve %r; %s", who, what, how)

    def _constraints_upwards(self, task_id: str | None) -> Iterator[Constraints]:
        """Yield the constraints of a task, and then those of each ancestor that can be read."""
        seen = set()  # an id that is used again can make a cycle
        while task_id is not None and task_id not in seen:
            seen.add(task_id)
            try:
                task = self._records.store.get(TASK + task_id)
            except StoreError, OSError:  # a line of the log, or a note for erasure, must not fail the request
                return
            stored = task.get("constraints") if isinstance(task, dict) else None
            if not isinstance(stored, dict):
                return
            constraints = cast("Constraints", stored)
            yield constraints
            parent = parent_of(constraints)
            task_id = None if parent is None else parent.id

    def of_agent(self, agent_id: str) -> list[ApprovalRecord]:
        """Return the agent's requests that are open or whose result it has not seen yet, oldest first."""
        with self._lock:
            self._follow()
            mine = [*self._by_agent.get(agent_id, {}).values()]
        return sorted(mine, key=lambda record: (record.asked_at, record.id))

    def due(self) -> set[str]:
        """Return the agents that have to act on an answer or a deadline, as of the last `poll`."""
        now = self._clock.time()
        due_at = self._due_at.copy()  # without the lock, which is held while the store is read
        return {agent_id for agent_id, at in due_at.items() if at <= now}

    def poll(self) -> None:
        """Read the changes from the store."""
        with self._lock:
            self._follow()

    def expire(self, approval_id: str) -> ApprovalRecord:
        """Mark the record EXPIRED if it was not answered or executed in time, and return it."""
        return self._records.change(approval_id, lambda record: record.expired(self._clock.time()))

    def withdraw(self, approval_id: str, why: str) -> ApprovalRecord:
        """Mark the record EXPIRED with the reason `why` if it is still open, and return it."""
        return self._records.change(approval_id, lambda record: record.withdrawn(why, self._clock.time()))

    def start(self, approval_id: str, agent_id: str) -> ApprovalRecord:
        """Record that the agent is about to execute the decision. Raises `ApprovalRefused` unless it is APPROVED.

        Only one call succeeds among all processes, and only that caller may execute the decision.
        """
        return self._records.change(approval_id, lambda record: record.started(agent_id, self._clock.time()))

    def finish(self, approval_id: str, agent_id: str, outcome: str, error: str | None) -> ApprovalRecord:
        """Store the outcome of the decision."""
        now = self._clock.time()
        return self._records.change(approval_id, lambda record: record.done(agent_id, outcome, error, now))

    def tell(self, approval_id: str, agent_id: str) -> ApprovalRecord:
        """Record that the agent was told that the decision was denied or has expired."""
        return self._records.change(approval_id, lambda record: record.told_to(agent_id))

    def _store_answer(self, approval_id: str, *, approve: bool, by: str, reason: str | None) -> ApprovalRecord:
        def answered(record: ApprovalRecord) -> ApprovalRecord:
            return record.answered(approve=approve, by=by, reason=reason, now=self._clock.time())

        record = self._records.change(approval_id, answered)
        if record.agent_id.startswith(_OF_TASK) and record.task_id is not None:
            self._records.store.put(*wake_up(record.task_id))  # after a crash here, the task looks within an hour
        return record

    async def _poll_in_steps(self, on_store: Callable[..., Awaitable[bool]]) -> None:
        """Like `poll`, with a call of `on_store` for each page: a first read has all approvals that are kept."""

        def read_page() -> bool:
            with self._lock:
                self._follow_page()
                return self._follower.has_more

        has_more = True
        while has_more:
            has_more = await on_store(read_page)

    def _follow(self) -> None:
        self._follow_page()
        while self._follower.has_more:
            self._follow_page()

    def _follow_page(self) -> None:
        emptied, changes = self._follower.poll()
        if emptied:
            self._open, self._by_agent, self._due_at, self._waiting = {}, {}, {}, Deadlines()
        self._apply_changes(changes)

    def _apply_changes(self, changes: Iterable[Change]) -> None:
        agents = set()
        for change in changes:
            approval_id = change.key.removeprefix(_PREFIX)
            if (old := self._open.pop(approval_id, None)) is not None:
                del self._by_agent[old.agent_id][approval_id]
                self._waiting.discard(approval_id)
                agents.add(old.agent_id)
            record = None if change.value is DELETED else self._decode_or_warn(change.key, change.value)
            if record is not None and not record.told:
                self._open[approval_id] = self._by_agent.setdefault(record.agent_id, {})[approval_id] = record
                agents.add(record.agent_id)
                if record.standing is ApprovalState.WAITING:
                    self._waiting.put(approval_id, record.expires_at)
        for agent_id in agents:
            if records := self._by_agent[agent_id].values():
                self._due_at[agent_id] = min(
                    one.expires_at if one.standing is ApprovalState.WAITING else -math.inf for one in records
                )
            else:
                del self._by_agent[agent_id]
                self._due_at.pop(agent_id, None)

    def _decode_or_warn(self, key: str, value: object) -> ApprovalRecord | None:
        try:
            return self._records.decoded(key, value)  # type: ignore[arg-type]  # decoded checks it
        except ForeignRecord as error:
            _log.warning("%s", error)
            return None
