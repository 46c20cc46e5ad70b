"""Sessions: tasks of one function or agent that run one after the other, and pass a state on."""

import logging
import math
import time
from typing import Any, NamedTuple, Protocol
lazy from collections.abc import Callable, Collection, Mapping

from converge.coordination._sessions.kept_turns import with_whole_turns
from converge.coordination._sessions.note_layout import note_key, value_in
from converge.coordination._sessions.notes import Notes
from converge.coordination._sessions.replacements import REPLACEMENT, Replacement, note_if_replacing, replacement_for
from converge.coordination._sessions.rewinds import BEFORE_TURN, REMEMBERED_TURNS, point_in, states_by_turn
from converge.coordination._sessions.unfinished_turns import (
    UNFINISHED,
    UnfinishedTurn,
    identity_of,
    note_if_unfinished,
    saver_of,
)
from converge.coordination._sessions.user_sessions import noted_sessions_prefix, user_session_key, with_turn
from converge.coordination._tasks.ends.chat_turns import turn_identity
from converge.coordination._tasks.starts.session_queue import entries_around, tasks_at, turn_key
from converge.coordination._tasks.starts.taken_tasks import lease_end
from converge.coordination.errors import ClaimLost, TaskConflict
from converge.core._grants.chain import user_of
from converge.core._lineage import claim_id, digest
from converge.core._store.lanes import LANE
from converge.core._store.task_layout import HANDOFF, history_lane, milliseconds, session_name, wake_up
from converge.core._tasks.user_notes import user_digests_in
from converge.core.store import Write
lazy from converge.coordination._sessions.snapshots import SnapshotLedger
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.coordination.task_manager import TaskManager
lazy from converge.core._tasks.constraints import Lineage
lazy from converge.core.plain import Plain
lazy from converge.core.store import VersionedStore
lazy from converge.core.task import Task

_PLACES_TOGETHER = 4  # of completed turns, deleted in one commit, which a turn waits for (benchmarks/chat_race.py)
_SNAPSHOTS = "snapshots"  # the field with the `SnapshotLedger`
_log = logging.getLogger(__name__)


class Session(NamedTuple):
    """What a turn finds in its session."""

    name: str
    """That of the session, or of the one that was handed over to it."""
    state: Plain
    unfinished: list[UnfinishedTurn]
    """The turns since `state` was saved, or since the `replacement`, oldest first."""
    saved_by: str | None
    has_own_turn: bool
    """Whether an earlier attempt of this turn has saved a state. `state` is then the one before."""
    replacement: Replacement | None
    """What takes the place of `state`."""
    replaced: list[UnfinishedTurn]
    """With a `replacement`, the turns between `state` and the first replacement since."""
    snapshot_ledger: SnapshotLedger | None = None
    past_said: Plain = None
    """In a backtest, what the turn has recorded of itself when it ran; see `SessionTurn.record_turn`."""
    notes: Mapping[str, Plain] = {}
    """The notes that were read together with `state`, by name."""
    rewound_to: str | None = None
    """The turn to which the `replacement` goes back. `state` is then that turn's, and the replacement follows it.

    If that state is no longer stored, `state` is None, and the replacement has all messages.
    """


class TurnWait(NamedTuple):
    """A task has to wait for the task `before`: for these `seconds` or, if they are infinite, until it is woken."""

    before: str
    seconds: float = math.inf
    is_replaced: bool = False
    """Whether it has been cancelled in favour of that task."""


class WriteBeside(Protocol):
    """A write of an agent, such as of its spending, that may share the commit in which its session is saved."""

    def commit(
        self, store: VersionedStore, write: Callable[[list[Write]], list[int | None]], writes: list[Write]
    ) -> list[int | None] | None:
        """Call `write` with `writes` and its own write, and return the versions of `writes`. Or else return None."""

    def withdraw(self) -> None:
        """Take note that no commit is coming soon. It has no effect after `commit`."""


def wait_for_turn(tasks: TaskManager, task: Task, waits_for_code: bool) -> TurnWait | None:
    """Return what a claimed task has to wait for in its session, or None if it may begin.

    With `waits_for_code`, it also waits for a task that was ended from outside, and whose code may still run.
    """
    store = tasks._tasks
    own, version = store.last_known(task.id) or store.read_existing(task.id)
    tasks._if_busy.finish_stopping(own)
    settled: set[str] = set()
    while True:
        before, after = entries_around(store, own)
        ended = []
        for record in tasks_at(store, before[::-1], first_count=_PLACES_TOGETHER):
            if record.is_open:
                tasks._dependents.add("wake", [(record.id, task.id)])
                return TurnWait(record.id)
            ended.append(record)
        unsettled = {record.id for record in ended if record.has_failed} - settled
        if not unsettled:
            break
        tasks._dependents.settle(unsettled)  # it may put a cleanup at the front of the queue
        settled |= unsettled

    # An earlier turn that was ended from outside may still be running, until `give_up_turn` removes its entry.
    for record in ended:
        if waits_for_code and record.has_failed:
            seconds = lease_end(record) - tasks._clock.time()
            if seconds > 0:
                return TurnWait(record.id, seconds)
    if (replacement := tasks._if_busy.give_way(own, version, after)) is not None:
        return TurnWait(replacement, is_replaced=True)
    for record in reversed(ended):
        note_if_unfinished(store.store, record)
        note_if_replacing(store, record)
    has_unfinished = any(record.has_failed for record in ended)  # each later turn would note it again
    if has_unfinished or len(ended) >= _PLACES_TOGETHER:
        store.remove_sides([*map(turn_key, ended)])
    return None


def give_up_turn(tasks: TaskManager, ended: TaskRecord) -> None:
    """Let the next task of a session begin, as the code of a task that was ended from outside has ended too."""
    store = tasks._tasks
    tasks._dependents.settle([ended.id])  # its cleanup inherits the turn only while the entry is there
    note_if_unfinished(store.store, ended)
    note_if_replacing(store, ended)
    store.remove_sides([turn_key(ended)])
    entries, _after = entries_around(store, ended)
    waiting = next((record for record in tasks_at(store, entries) if record.is_open), None)
    if waiting is not None:
        store.store.put(*wake_up(waiting.id))


def is_in_session_of_parent(tasks: TaskManager, task: Task) -> bool:
    """Return whether the parent of `task` is an open task of the same session."""
    found = None if task.parent_id is None else tasks._tasks.read(task.parent_id)
    if found is None or not found[0].is_open:
        return False
    return session_name(found[0].required_capabilities, found[0].session) == _key(task)


def load_state(tasks: TaskManager, task: Task) -> Plain:
    """Return the state that the earlier tasks of the session have left. Raises `TaskConflict` for another user's."""
    record = tasks.store.get(_key(task))
    _require_same_user(record, task)
    return _state_before(record, task)


def load_session(
    tasks: TaskManager, task: Task, can_replace: bool = False, note_names: Collection[str] = ()
) -> Session:
    """Like `load_state`, with the unfinished turns since, and for an agent that `can_replace` it, the replacement.

    The notes with the `note_names` come in the same read, since the first token waits (benchmarks/chat_race.py).
    """
    store = tasks._tasks.store
    key = _key(task)
    user = user_of(task.constraints.get("grants"))
    unfinished_key = note_key(key, user, UNFINISHED)
    replacement_key = note_key(key, user, REPLACEMENT)
    note_keys = {name: note_key(key, user, name) for name in note_names}
    found = store.get_many([key, unfinished_key, replacement_key, *note_keys.values()])
    record, _ = found.get(key, (None, 0))
    note, note_version = found.get(unfinished_key, (None, 0))
    replacement_note, replacement_version = found.get(replacement_key, (None, 0))
    _require_same_user(record, task)

    saved_by = saver_of(record)
    has_own_turn = saved_by == task.journal_id
    noted: list[UnfinishedTurn] = value_in(note) or []
    # Each note names the turn that had saved the state when it was written (`after`). If another turn has saved since,
    # the note is outdated. But a repeated attempt of that very turn starts from the state before, and needs the note.
    # The same holds for the replacement below.
    is_in_history = bool(noted) and noted[0]["after"] != saved_by
    if is_in_history and not has_own_turn:
        store.delete_unchanged({unfinished_key: note_version})
        noted = []
    own_identity = turn_identity(task)
    others = [turn for turn in noted if identity_of(turn) != own_identity]  # a retry goes on with its turn

    pending = value_in(replacement_note)
    is_replaced_already = pending is not None and pending["after"] != saved_by
    if is_replaced_already and not has_own_turn:
        store.delete_unchanged({replacement_key: replacement_version})
        pending = None
    replaced = []
    replacement = replacement_for(task, pending) if can_replace else None
    state = _state_before(record, task)
    rewound_to = None
    if replacement is not None:
        given: Any = replacement.given
        if (point := point_in(given)) is not None:
            rewound_to = point["turn"]
            state = states_by_turn(record).get(rewound_to)
            if state is not None:
                given = given | {"turns": given["turns"][point["count"] :]}
        given, lost_ids = with_whole_turns(given, notes_of(tasks, task), tasks._tasks)
        if lost_ids:  # an error would fail each later turn too
            _log.warning("task %s lacks the texts or files of these earlier turns: %s", task.id, ", ".join(lost_ids))
        replacement = replacement._replace(given=given)
        replaced = [turn for turn in others if turn.get("replacement") is None]
        others = [turn for turn in others if turn.get("replacement") == replacement.task]
    ledger: Any = record.get(_SNAPSHOTS) if isinstance(record, dict) else None
    notes = {}
    for name, key_of_note in note_keys.items():
        stored_note, _ = found.get(key_of_note, (None, 0))
        notes[name] = value_in(stored_note)
    first = _first_session(tasks, task)
    return Session(
        first, state, others, saved_by, has_own_turn, replacement, replaced, ledger, notes=notes, rewound_to=rewound_to
    )


def stored_states(tasks: TaskManager, task: Task) -> list[Plain]:
    """Return the present state of the session of `task`, and the one before it."""
    record = tasks.store.get(_key(task))
    return [record["state"], record["before"]] if isinstance(record, dict) else []


def notes_of(tasks: TaskManager, task: Task) -> Notes:
    """Return the notes beside the history that `task` adds to."""
    return Notes(tasks._tasks.store, _key(task), _first_session(tasks, task), user_of(task.constraints.get("grants")))


def save_state(
    tasks: TaskManager,
    task: Task,
    state: Plain,
    ledger: SnapshotLedger | None = None,
    *,
    of_function: bool = False,
    rewound_to: str | None = None,
    beside: WriteBeside | None = None,
) -> None:
    """Store `state` for the next task of the session. Raises `ClaimLost` if this attempt is over.

    `of_function` says that it is a function's state, which retention keeps for `session_states_sec`. Otherwise it is an
    agent's history, which is kept for `sessions_sec`. `rewound_to` is that of the task's `Session`.

    The end of the task cannot share this commit. A store checks each write alone, so the task could complete although
    the write of its session has had a conflict, and the next turn would begin without this one.
    """

    def noted(record: Plain) -> Plain:
        return with_turn(record, session, task.id, time.time())

    def saved(record: Any) -> Plain:  # noqa: ANN401  # as stored
        _require_same_user(record, task)
        by = task.journal_id
        stored = record if isinstance(record, dict) else {}
        earlier = stored.get("turns", [])
        now = time.time()
        turns = [*dict.fromkeys([*earlier, task.id])][-REMEMBERED_TURNS:]
        for_erasure: Any = {"turns": turns, LANE: [lane, milliseconds(now)]}
        # After an edit, the state that the turn began with stays, so that the next edit can go back to it too.
        before = _state_before(record, task) if rewound_to is None else states_by_turn(record).get(rewound_to)
        own = {"by": by, "before": before, BEFORE_TURN: rewound_to, "state": state, "used_at": now, **for_erasure}
        own["of_function"] = of_function
        if ledger is not None:
            own[_SNAPSHOTS] = ledger
        return stored | own | owner  # with the fields of a later release

    session = _first_session(tasks, task)
    lane = history_lane(session)
    owner: dict[str, Plain] = {}
    user_digests = user_digests_in(task.constraints.get("noted_users"))
    listing_keys = [noted_sessions_prefix(user_digest) + digest(session) for user_digest in user_digests]
    if (user := user_of(task.constraints.get("grants"))) is not None:
        owner["user"] = digest(user)
        listing_keys.append(user_session_key(user, session))

    unsaved = {**dict.fromkeys(listing_keys, noted), _key(task): saved}
    while unsaved:
        found = tasks._tasks.store.get_many(unsaved)
        _require_claim(tasks, task)  # after that read, so that a later write of the session is a conflict
        # A new listing gets a commit before the history, so that no crash leaves one that `forget_user` cannot find.
        new_listing_keys = [key for key in listing_keys if key in unsaved and key not in found]
        writes = []
        for key in new_listing_keys or unsaved:
            record, version = found.get(key, (None, 0))
            writes.append(Write(key, unsaved[key](record), version))
        versions = None if beside is None else beside.commit(tasks._tasks.store, tasks._tasks.write_once, writes)
        for write, new_version in zip(writes, versions or tasks._tasks._write(writes), strict=True):
            if new_version is not None:
                del unsaved[write.key]


def _require_claim(tasks: TaskManager, task: Task) -> None:
    now, _ = tasks._tasks.read_existing(task.id)
    if not now.is_assigned or not now.is_latest_claim(claim_id(task)):
        raise ClaimLost(f"attempt {task.attempt} of task {task.id} is over; its session was not changed", task.id)


def _require_same_user(record: Plain, task: Task) -> None:
    """A history belongs to the first user who adds to it. One from before any user was named passes to that user."""
    owner = record.get("user") if isinstance(record, dict) else None
    if owner is not None and owner != digest(user_of(task.constraints.get("grants"))):
        text = "its session has the history of another user; give each user a session of their own"
        raise TaskConflict(text, task.id)


def _first_session(tasks: TaskManager, task: Task) -> str:
    """Return the session of `task`, or the one that was handed over to it through any number of agents."""
    turn: Lineage = task
    while turn.constraints["session"].startswith(HANDOFF) and (parent := turn.parent) is not None:
        found = tasks._tasks.last_known(parent.id) or tasks._tasks.read(parent.id)
        if found is None or found[0].session is None:
            break
        turn = found[0]
    return str(turn.session)


def _state_before(record: Plain, task: Task) -> Plain:
    if not isinstance(record, dict):
        return None
    return record["before" if record["by"] == task.journal_id else "state"]


def _key(task: Task) -> str:
    return session_name(task.required_capabilities, task.constraints["session"])
