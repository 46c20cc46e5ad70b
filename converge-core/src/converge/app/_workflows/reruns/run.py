"""What one run of a callee has called, and which of those calls were taken back. No I/O."""

from typing import NamedTuple

from attrs import define, field

from converge.app._workflows.identity.call_identity import Request, entry_key_digest
from converge.app._workflows.identity.equal_calls import digest_in
from converge.coordination._journal import can_be_taken_back, is_compensated, is_done
from converge.coordination._payments.unrepeated import EarlierCall
from converge.core._lineage import digest
from converge.core._migrations.undos import is_undo, target_of
lazy from converge.coordination._journal import Entry, JournalLog
lazy from converge.coordination._payments.stored_calls import OutsideCall, StoredRun


class KeyedCall(NamedTuple):
    """A call that may have had an effect, with its `once_key`."""

    name: str
    identity: str
    """A digest that equal calls share, wherever they stand."""
    key: str
    round: int = 0
    """How often the callee had called `restart`. Calls of different rounds are never equal."""
    is_step: bool = True
    """Whether the call has an entry in the journal."""


@define
class Run:
    """The calls of one journal."""

    calls: dict[KeyedCall, EarlierCall] = field(factory=dict)
    """Those whose effects stand, in the order in which they began."""
    derived_keys: set[str] = field(factory=set)
    """The keys that follow from the arguments alone, so that an equal call finds them without this record."""
    undoable_keys: set[str] = field(factory=set)
    """The keys of the standing calls that have a compensation or an undo."""
    maybe_undone_keys: set[str] = field(factory=set)
    """The keys of the payments that a step in an `except` block may have taken back."""
    undone_keys: set[str] = field(factory=set)
    replaced_keys: set[str] = field(factory=set)
    """The keys of the calls that the run makes anew on purpose, as for `converge retry --redo`. Their effects stay."""
    new_keys: set[str] = field(factory=set)
    """The keys that `new_key` has made for this run. No call of another run has one of them as its usual key."""


def read_run(stored: StoredRun, *, has_failed: bool) -> Run:
    """Return the calls in a journal.

    If the task `has_failed` for good or was cancelled, its compensations count as done, since its cleanup runs them.
    """
    run = Run()
    log = stored.log
    if has_failed:
        run.undone_keys |= {key for _name, _arguments, key, *_ in log.restarted.get("compensations", ())}

    undone = _undone_entries(log.calls, has_failed=has_failed)
    compensations = _compensations_in(log)
    for entry_key, entry in stored.effects():
        # The key of a compensation follows from the key of the call that it takes back, so it needs no choice.
        if digest_in(entry_key) in compensations:
            continue
        call = stored.call_in(entry_key, entry)
        key = call.key
        if key == new_key(stored.usual_key(entry_key), stored.journal):
            run.new_keys.add(key)
        if entry.get("stays"):
            run.replaced_keys.add(key)
            continue
        if entry_key in undone:
            run.undone_keys |= {key, call.paid_with or key}
            continue
        if entry.get("maybe_undone") and call.has_paid is not False:
            run.maybe_undone_keys.add(key)
        run.calls[KeyedCall(entry["name"], identity_in(entry_key, entry), key, stored.round)] = call
        if entry.keys().isdisjoint(("identity", "once_key", "doubt")):
            run.derived_keys.add(key)
        if can_be_taken_back(entry):
            run.undoable_keys.add(key)
    return run


def keyed_call_of(call: OutsideCall) -> KeyedCall:
    """Return a call without an entry as the history of a callee has it."""
    return KeyedCall(call.name, call.identity, call.key, is_step=False)


def new_key(usual: str, journal: str) -> str:
    """Return the key of a call whose `usual` key is undone or taken. No other journal makes the same."""
    return digest(usual, journal)


def identity_in(entry_key: str, entry: Entry) -> str:
    """Return the `identity` of a recorded call. The entry key of a call without a key covers its arguments."""
    identity = str(entry.get("identity") or digest_in(entry_key))
    # A tool's step that only leads to a subtask does not equal one that has run the workflow itself.
    return digest("submits", identity) if entry.get("submits") else identity


def round_of(log: JournalLog) -> int:
    """Return how often the task of this journal has called `restart`."""
    return int(log.restarted.get("round", 0))


def names_of_wrapping_steps(log: JournalLog) -> set[str]:
    """For a framework with checkpoints: return the names of the steps that only enclose model calls or tool calls."""
    names = {"model", "grant"}  # the copy of a reply that views look for, and the check before an approval
    for entry in log.calls.values():
        match entry.get("result"):
            case {"calls": [_, *_]} | {"timed_tools": [_, *_]}:
                names.add(entry["name"])
    return names


def _compensations_in(log: JournalLog) -> set[str]:
    """Return the digests in the entry keys that the compensations of a journal have, once they run."""
    planned = [entry["compensation"] for entry in log.calls.values() if "compensation" in entry]
    compensations = (*log.restarted.get("compensations", ()), *planned)
    return {entry_key_digest(Request("step", name, None, key)) for name, _arguments, key, *_ in compensations}


def _undone_entries(entries: dict[str, Entry], *, has_failed: bool) -> set[str]:
    """Return the entry keys of the calls that were taken back, and of the undos that did so.

    An undo is a step of an older journal that was declared to take back another call; see `_migrations.undos`.
    """
    undone = set()
    undos = set()
    for entry_key, entry in entries.items():
        is_taken_back = is_compensated(entry) or (has_failed and "compensation" in entry)
        if (target := target_of(entry)) is not None and is_done(entry):
            undone.add(target)
            undos.add(entry_key)
        elif entry.get("undone") and is_undo(entry):
            undos.add(entry_key)
        elif is_taken_back or (entry.get("undone") and not entry.get("stays")) or entry.get("settles") in undone:
            undone.add(entry_key)
    # If none of this journal's calls was taken back, its undos have taken back the work of other code. That work keeps
    # its key, so the undos have to keep theirs, and are not returned.
    return undone | undos if undone else undone
