"""The facts about one user: a note in a session of that user which never has a task. All functions block.

So they are erased with their user's sessions. The note has no `used_at`, since facts do not expire like a history.

A call that is repeated after a crash has to tell its model what the first one has done. So the field `losses` has a
`_Loss` for each of the latest calls of models that have replaced a fact, or have found none to delete.

A loss, with its old text, goes when its label is deleted, or when a read renews the facts. Labels ignore case and
surrounding spaces.
"""

import time
from typing import Any, Final, Literal, NamedTuple

from converge.coordination._sessions.note_layout import FACTS_USED_AT, facts_key, facts_session, value_in
from converge.coordination._sessions.user_sessions import user_session_key, with_turn
from converge.core._lineage import digest
from converge.core._store.lanes import LANE
from converge.core._store.task_layout import history_lane
from converge.core.store import update
lazy from converge.core.store import VersionedStore

_MAX_FACTS: Final = 100
_MAX_BYTES: Final = 4_096
_REMEMBERED_CALLS: Final = 200
_CALL_KEY_CHARS: Final = 16
_RENEWAL_SEC: Final = 86_400.0
_LOSSES: Final = "losses"
_REMEMBERED_LOSSES: Final = 8  # the calls that one crash may interrupt

type FactsRequest = tuple[Literal["recall"], str] | tuple[Literal["remember"], str, str, str | None, str, bool]
"""The arguments of `read_facts` or of `write_fact` that follow the store."""


class _Loss(NamedTuple):
    """`call` has removed `text` from the label `about`. That is None if the label had no fact to delete."""

    call: str
    about: str
    text: str | None


def peek_facts(store: VersionedStore, user: str) -> dict[str, str]:
    """Return the facts of `user`, and write nothing."""
    return value_in(store.get(facts_key(user))) or {}


def read_facts(store: VersionedStore, user: str) -> dict[str, str]:
    """Return the facts of `user`. Once a day, this also renews them for retention."""

    def renew(record: Any) -> Any:  # noqa: ANN401  # as stored
        is_due = record is not None and time.time() - record[FACTS_USED_AT] > _RENEWAL_SEC
        return record | {FACTS_USED_AT: time.time(), _LOSSES: []} if is_due else record

    return value_in(update(store, facts_key(user), renew)) or {}


def write_fact(
    store: VersionedStore, user: str, about: str, fact: str | None, once_key: str, is_of_model: bool
) -> str | None:
    """Set or delete one fact, unless the call `once_key` has done so. Raises `ValueError` if it does not fit.

    Returns the text that the call has removed, or None if there was no fact to delete. Returns "" if it has replaced
    nothing, or if a repeated call no longer knows: the text of a deleted fact is not kept.
    """
    session = facts_session(user)
    call = once_key[:_CALL_KEY_CHARS]
    removed: str | None = ""

    def change(record: Any) -> Any:  # noqa: ANN401  # as stored
        nonlocal removed
        known = record or {"note": {}, "calls": []}
        losses = [_Loss(*fields) for fields in known.get(_LOSSES, ())]
        if call in known["calls"]:  # a later call may have changed the fact again
            removed = next((loss.text for loss in losses if loss.call == call), "")
            return record

        facts = _with_fact(known["note"], about, fact)
        removed = _text_removed(known["note"].get(about), fact)
        if not fact:  # who deletes a fact wants its earlier texts gone too
            losses = [loss for loss in losses if loss.about != about]
        has_replaced = bool(fact and removed)
        if is_of_model and (has_replaced or removed is None):
            losses.append(_Loss(call, about, removed))
        if record is None:  # first, so that no crash leaves facts which the erasure of their user cannot find
            update(store, user_session_key(user, session), lambda listed: with_turn(listed, session, None, time.time()))
        return {
            **known,  # with the fields of a later release
            "note": facts,
            "calls": [*known["calls"], call][-_REMEMBERED_CALLS:],
            _LOSSES: [list(loss) for loss in losses[-_REMEMBERED_LOSSES:]],
            "user": digest(user),
            FACTS_USED_AT: time.time(),
            LANE: [history_lane(session), 0],
        }

    update(store, facts_key(user), change)
    return removed


def _text_removed(old: str | None, new: str | None) -> str | None:
    if not new:
        return old
    return "" if old in (None, new) else old


def _with_fact(known: dict[str, str], about: str, fact: str | None) -> dict[str, str]:
    """Return the facts after one change, sorted by label so that equal facts make equal prompts."""
    facts = {label: text for label, text in known.items() if label != about}
    if not fact:
        return facts
    facts[about] = fact
    size = sum(len(f"{label}{text}".encode()) for label, text in facts.items())
    if len(facts) > _MAX_FACTS or size > _MAX_BYTES:
        limits = f"{_MAX_FACTS} facts of {_MAX_BYTES:,} bytes together"
        raise ValueError(f"not stored: a user has at most {limits}; shorten it, or delete another first")
    return dict(sorted(facts.items()))


def access_facts(store: VersionedStore, request: FactsRequest) -> dict[str, str] | str | None:
    """Return what `read_facts` or `write_fact` does for a request, which a task process can send to its runtime."""
    if request[0] == "recall":
        return read_facts(store, *request[1:])
    return write_fact(store, *request[1:])
