"""Keeps a resumed node from getting the stored result of another call.

LangGraph numbers the `@task` calls of a node, and the subgraphs that it invokes, in the order in which they begin. It
finds the checkpoints of a call by that index. Under `asyncio.gather`, the order differs when the node runs
again. So a task records a digest of each call's arguments, and gives an equal call its earlier index.
A second digest tells calls apart whose arguments are objects.

A node that invokes just one subgraph always resumes it, whatever its arguments.
"""

import dataclasses
import logging
import threading
import weakref
from collections import defaultdict
from functools import wraps
from itertools import count
from typing import Any, Final
lazy from collections.abc import Iterable

lazy from langgraph.types import PregelExecutableTask

from converge.app import GiveUp
from converge.langgraph._alike_calls import AlikeCalls
from converge.langgraph._arguments import ObjectDigest, ObjectReader, digest_of

IndexedCall = tuple[str, int, str]
"""The calls that are numbered together, the index of one, and the digest of its arguments."""
IndexedObjects = tuple[str, int, ObjectDigest]
"""The same with the second digest. It has its own field in a step, which may be missing."""

_SCRATCHPAD: Final = "__pregel_scratchpad"
_log = logging.getLogger(__name__)


class CallIndexes:
    """The indexes of the calls in one invocation of a graph, given those that earlier steps have `stored`."""

    def __init__(self, stored: Iterable[IndexedCall], stored_objects: Iterable[IndexedObjects]) -> None:
        self._lock = threading.Lock()  # sync nodes run in threads
        self._recorded: defaultdict[str, dict[int, str]] = defaultdict(dict)
        self._unmatched: defaultdict[str, dict[int, str]] = defaultdict(dict)  # those not made again yet
        self._reworded: dict[str, str] = {}  # by namespace: the recorded digest of a subgraph with another input now
        self._new: list[IndexedCall] = []
        self._new_objects: list[IndexedObjects] = []
        self._readers: dict[str, ObjectReader] = {}  # by the id of a node that runs
        objects = {(group, index): digest for group, index, digest in stored_objects}
        alike: defaultdict[tuple[str, str], dict[int, ObjectDigest]] = defaultdict(dict)
        for group, index, digest in stored:
            self._recorded[group][index] = self._unmatched[group][index] = digest
            alike[group, digest][index] = objects.get((group, index), {})
        self._alike = {key: AlikeCalls(calls) for key, calls in alike.items()}  # by group and first digest

    @property
    def has_new(self) -> bool:
        """Whether a call has an index that no step has stored."""
        return bool(self._new)

    def take_new(self) -> dict[str, list[list[object]]]:
        """Return the fields `indexes` and `object_digests` for a step, as plain data, unless they are empty."""
        with self._lock:
            indexes = [[*call] for call in self._new]
            object_digests = [[*call] for call in self._new_objects]
            self._new.clear()
            self._new_objects.clear()
        fields = {"indexes": indexes, "object_digests": object_digests}
        return {name: calls for name, calls in fields.items() if calls}

    def of_task(self, node: PregelExecutableTask, name: str, offered: int, arguments: object) -> int:
        """Return the index of a `@task` call, given the one that LangGraph has `offered`. May raise `GiveUp`."""
        with self._lock:
            objects = self._reader_of(node).object_digest(arguments)
            return self._find(f"{node.id} {name}", offered, digest_of(arguments), objects, name)

    def of_subgraph(self, namespace: str, offered: int, given: object) -> int:
        """Like `of_task`, for a subgraph with the input `given`.

        A node's only subgraph resumes even if the node has worded its input anew, as with the time in a prompt.
        """
        digest = digest_of(given)
        with self._lock:
            if self._reworded.get(namespace) == digest:  # so the call that has resumed in its place was another one
                raise _mismatch_error("a subgraph")
            unmatched = self._unmatched[namespace]
            is_only_one = len(self._recorded[namespace]) == 1
            if is_only_one and unmatched.get(offered, digest) != digest:
                self._reworded[namespace] = unmatched.pop(offered)
                return offered
            objects = ObjectReader().object_digest(given)
            return self._find(namespace, offered, digest, objects, "a subgraph")

    def _reader_of(self, node: PregelExecutableTask) -> ObjectReader:
        if node.id not in self._readers:
            self._readers[node.id] = ObjectReader()
            weakref.finalize(node, self._readers.pop, node.id)  # a reader keeps the user's objects alive
        return self._readers[node.id]

    def _find(self, group: str, offered: int, digest: str, objects: ObjectDigest, name: str) -> int:
        recorded = self._recorded[group]
        unmatched = self._unmatched[group]
        alike = self._alike.get((group, digest)) or AlikeCalls({})
        candidates = [index for index, other in unmatched.items() if other == digest]
        candidates.sort(key=lambda index: index != offered)
        if candidates:
            found = alike.match(objects, candidates)
            if found is None:
                raise _other_objects_error(name)
            del unmatched[found]
            return found
        if alike.has_lost_its_index(objects):
            raise _other_objects_error(name)
        if offered in unmatched:
            raise _mismatch_error(name)
        free = next(index for index in count(offered) if index not in recorded)
        recorded[free] = digest
        self._new.append((group, free, digest))
        if objects:
            self._new_objects.append((group, free, alike.as_first_recorded(objects)))
        return free


def _other_objects_error(name: str) -> GiveUp:
    return GiveUp(
        f"a resumed node calls {name} with other arguments than before: an object has other attributes, so the call "
        "could get the result of another one. Pass what identifies the object, such as its id, as an argument too. "
        "`converge retry --fresh` starts over, and repeats the task's effects"
    )


def _mismatch_error(name: str) -> GiveUp:
    return GiveUp(
        f"a resumed node calls {name} with other arguments than before, so it would get the result of another call. "
        "Compute what varies (time, random ids) inside a @task, or in an earlier node. `converge retry --fresh` starts "
        "over, and repeats the task's effects"
    )


def install_indexes() -> None:
    """Let a graph whose checkpointer has `indexes` ask those. LangGraph has no public way."""
    try:
        from langgraph.pregel._loop import PregelLoop

        _wrap_push(PregelLoop)
        _wrap_start(PregelLoop)
    except (ImportError, AttributeError) as error:
        _log.warning(
            "with this LangGraph, a resumed node finds its @task calls and subgraphs only by their order, so parallel "
            "ones may swap their results; upgrade converge-langgraph, or use an earlier LangGraph: %s",
            error,
        )


def _wrap_push(kind: Any) -> None:  # noqa: ANN401  # a private class
    original = kind.accept_push

    @wraps(original)
    def accept_push(loop: Any, task: Any, write_idx: int, call: Any = None) -> object:  # noqa: ANN401  # as above
        indexes = getattr(loop.checkpointer, "indexes", None)
        if isinstance(indexes, CallIndexes) and call is not None:
            write_idx = indexes.of_task(task, getattr(call.func, "__name__", "a task"), write_idx, call.input)
        return original(loop, task, write_idx, call)

    kind.accept_push = accept_push


def _wrap_start(kind: Any) -> None:  # noqa: ANN401  # as above
    original = kind.__init__

    @wraps(original)
    def start(loop: object, given: object, **options: Any) -> None:
        indexes = getattr(options["checkpointer"], "indexes", None)
        settings = options["config"].get("configurable", {})
        if isinstance(indexes, CallIndexes) and (scratchpad := settings.get(_SCRATCHPAD)) is not None:
            index = indexes.of_subgraph(settings["checkpoint_ns"], scratchpad.subgraph_counter(), given)
            indexed = dataclasses.replace(scratchpad, subgraph_counter=lambda: index)
            options["config"] = options["config"] | {"configurable": settings | {_SCRATCHPAD: indexed}}
        original(loop, given, **options)

    kind.__init__ = start
