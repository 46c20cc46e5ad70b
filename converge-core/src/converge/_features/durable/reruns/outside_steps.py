"""The keys of tool calls that have no entry in a journal, because a framework runs them inside a larger step.

Each call that a later one has to know gets an attachment of the task: any call of a callee, a call that has failed, and
its repeat. The journal cannot take them, because it is written on the event loop, which a tool may block.
"""

from __future__ import annotations

import json
import threading
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from converge._features.durable.reruns.run import KeyedCall
from converge.coordination._attachments import attach, attachment_key
from converge.core._lineage import digest

if TYPE_CHECKING:
    from collections.abc import Mapping

    from converge._features.durable.journal_writer import JournalWriter
    from converge.coordination._tasks.record import TaskRecord
    from converge.core.store import VersionedStore
    from converge.core.task import Task


class OutsideCall(NamedTuple):
    """One tool call, as its attachment has it."""

    number: int
    """Its place among the calls of its run."""
    name: str
    identity: str
    usual_key: str
    key: str
    is_repeat: bool = False
    """Whether it has the key of an equal call that has failed."""
    has_failed: bool = False
    """Whether it has failed, and no later call has taken over its key."""

    def as_keyed(self) -> KeyedCall:
        """Return the call as the history of a callee has it."""
        return KeyedCall(self.name, self.identity, self.key, is_step=False)


def read_outside_calls(store: VersionedStore, task: Task | TaskRecord, journal: str) -> list[OutsideCall]:
    """Return the stored calls of the run with the id `journal`, in their order. `task` is any run of the callee."""
    keys = store.list(attachment_key(task, _name_of(journal, "")))
    stored: dict[str, Any] = store.get_many(keys) if keys else {}
    return sorted((OutsideCall(*fields) for fields, _version in stored.values()), key=attrgetter("number"))


class OutsideSteps:
    """The calls of one attempt. Thread-safe. Its methods block, and are safe to repeat after an error of the store."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calls: dict[str, OutsideCall] = {}  # by usual key
        self._stored: dict[str, OutsideCall] = {}  # likewise
        self._failed: dict[str, OutsideCall] = {}  # likewise, those that `has_failed`
        self._is_loaded = False

    def key_for(self, writer: JournalWriter, name: str, arguments: Mapping[str, object], usual_key: str) -> str:
        """Return the `once_key` of a call of the tool `name` that begins, or begins again."""
        with self._lock:
            self._load(writer)
            call = self._calls.get(usual_key) or self._new_call(writer, name, arguments, usual_key)
            call = self._note(call._replace(has_failed=False))
            if call.key != usual_key and usual_key not in self._stored:
                writer.close_to_older_release_blocking("0.7")
            is_needed = writer.is_callee or call.is_repeat or usual_key in self._stored
        # Only this thread has the call, so the tools beside it need not wait for the write.
        if is_needed:
            self._store(writer, call)
        if call.is_repeat:
            self._store_changes(writer)  # the failed call has given its key away
        return call.key

    def note_failure(self, writer: JournalWriter, usual_key: str) -> None:
        """Have the next equal call get the key of this one, which may have acted before it failed."""
        with self._lock:
            call = self._note(self._calls[usual_key]._replace(has_failed=True))
        self._store(writer, call)

    def _load(self, writer: JournalWriter) -> None:
        task = writer.attempt.task
        is_resumed = task.attempt > 1 or writer.id != task.id
        if is_resumed and not self._is_loaded:
            for call in read_outside_calls(writer.tasks._tasks.store, task, writer.id):
                self._stored[call.usual_key] = self._note(call)
        self._is_loaded = True

    def _new_call(self, writer: JournalWriter, name: str, arguments: Mapping[str, object], usual: str) -> OutsideCall:
        identity = digest(name, json.dumps(arguments, sort_keys=True, default=repr))
        call = OutsideCall(len(self._calls), name, identity, usual, key=usual)
        for failed in self._failed.values():
            if failed.identity == identity:
                self._note(failed._replace(has_failed=False))
                return call._replace(key=failed.key, is_repeat=True)
        if writer.rerun is not None:
            return call._replace(key=writer.rerun.choose(call.as_keyed()))
        return call

    def _note(self, call: OutsideCall) -> OutsideCall:
        self._calls[call.usual_key] = call
        if call.has_failed:
            self._failed[call.usual_key] = call
        else:
            self._failed.pop(call.usual_key, None)
        return call

    def _store_changes(self, writer: JournalWriter) -> None:
        with self._lock:
            for usual_key in [*self._stored]:
                self._store(writer, self._calls[usual_key])

    def _store(self, writer: JournalWriter, call: OutsideCall) -> None:
        if self._stored.get(call.usual_key) != call:
            attach(writer.tasks.store, writer.attempt.task, _name_of(writer.id, call.usual_key), [*call])
            self._stored[call.usual_key] = call


def _name_of(journal: str, usual_key: str) -> str:
    return f"tool-call-{digest(journal)}-{usual_key}"
