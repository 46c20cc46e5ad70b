"""Refusing a task that would see what another user's task has changed in an object that all tasks share.

Copying the object for each task would hide its changes from everybody, and a shop would sell its last cup twice.
"""

import inspect
import os
import re
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, Final
lazy from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
lazy from contextlib import AsyncExitStack
lazy from pathlib import Path

from converge.app import GiveUp, current_call
from converge.application import import_object
from converge.extensions.llm._adapters.changes import StateChanges
from converge.extensions.llm._adapters.snapshots import Snapshot, changed_fields, snapshot_of
from converge.runtime.errors import ConfigError
lazy from converge.core.task import Task

_Party = tuple[str, str]  # ("user", her name), or else ("session", its key)
_REFERENCE: Final = re.compile(r"(?!\d)[\w.-]+:(?!\d)\w+")  # module:name
_DOTTED_NAME: Final = re.compile(r"(?!\d)\w+(\.(?!\d)\w+)+")

# By the id of the object. Any agent of any app in this process may have been given it, and it outlasts their runs.
_watches: dict[int, _Watch] = {}


class SharedState:
    """Keeps users apart in the `deps` or `context` that a program has `given`; `option` is what errors call it.

    Make one for each worker, and enclose each run in `turn`. `given` may be a function that makes the state.

    `turn` yields the run's `changes`. Enclose each model call in `changes.awaiting_model()` and each tool's body in
    `changes.recording`, and pass the tool's stored result to `changes.restore`.
    """

    def __init__(self, given: object, option: str) -> None:
        self._given = given
        self._option = option
        self._latest = given  # the state of the latest task
        self._latest_owner = _new_owner()

    @staticmethod
    def load_option(given: object, option: str, folder: Path, *, takes_text: bool | None = None) -> object:
        """Return the object that `given` names as `module:name`, or else `given` itself. Raises `ConfigError`.

        `folder` is that of the config file. `takes_text` says whether the agent's state can be a text, if it is known.
        """
        if not isinstance(given, str):
            return given
        if takes_text is False:
            return import_object(given, folder)
        may_be_typo = takes_text is None and _DOTTED_NAME.fullmatch(given)
        if not _REFERENCE.fullmatch(given) and not may_be_typo:
            return given
        try:
            return import_object(given, folder)
        except ConfigError as error:
            advice = (
                f'for an object, write {option}="module:name"; for this text, write {option}=lambda task: {given!r}'
            )
            raise ConfigError(option, f"{error}; {advice}") from error

    @property
    def is_function(self) -> bool:
        """Whether the program has given a function that makes the state of each task."""
        return inspect.isroutine(self._given) or isinstance(self._given, partial)

    async def state_for(self, task: Task, stack: AsyncExitStack) -> object:
        """Return the given object, or what the given function makes of `task`. `stack` ends a `contextmanager`."""
        given: Any = self._given
        if not self.is_function:
            return given
        made = given(task)
        if inspect.iscoroutine(made):
            made = await made
        if type(made).__module__ != "contextlib":
            return made
        return await stack.enter_async_context(made) if hasattr(made, "__aenter__") else stack.enter_context(made)

    @asynccontextmanager
    async def turn(self, state: object, kind: object, *, source: object = None) -> AsyncIterator[StateChanges]:
        """Yield the `StateChanges` of `state`, whose annotation is `kind`. It may be a shallow copy of its `source`.

        If all tasks share the state, and a task of another user has changed it, `GiveUp` is raised: here, by each
        step that is recorded, and by `awaiting_model`. For tasks without a user, sessions count instead.
        """
        # A function may return one object for all tasks, which then still has the changes of earlier attempts.
        is_shared = state is self._latest
        if not is_shared:
            self._latest = state
            self._latest_owner = _new_owner()
        owner = self._latest_owner

        is_given = self._given is not None and self._given is (state if source is None else source)
        party = await _current_party() if is_given else None
        if party is None:
            yield _TurnChanges(state, kind, self._option, owner=owner, is_shared=is_shared)
            return

        watch = _watches.get(id(self._given)) or _watches.setdefault(id(self._given), _Watch(self._given))
        changes = _WatchedChanges(state, kind, self._option, owner, is_shared, watch, party)
        with watch.attending(changes):
            changes.refuse_if_changed()
            yield changes


def _new_owner() -> str:
    return os.urandom(8).hex()


async def _current_party() -> _Party | None:
    """Return for whom the running task works: `("user", id)`, else `("session", key)`, or None if it has neither."""
    call = current_call()
    if call.user is not None:
        return "user", call.user
    task = call._task
    session = None if task is None else await task.find_session()
    return None if session is None else ("session", session)


class _Watch:
    """Who has changed which field of one shared object."""

    def __init__(self, shared: object) -> None:
        self._shared = shared
        self._seen = snapshot_of(shared)
        self._attempts: list[_WatchedChanges] = []
        self._writers: dict[str, set[_Party]] = {}  # by field
        self._originals: dict[str, Snapshot] = {}  # those fields, as they were before their first change

    @contextmanager
    def attending(self, attempt: _WatchedChanges) -> Iterator[None]:
        """Count `attempt` among those that may change the object."""
        self.look()
        self._attempts.append(attempt)
        try:
            yield
        finally:
            self.look(attempt)
            self._attempts.remove(attempt)
            if not self._attempts and not self._writers:
                del _watches[id(self._shared)]

    def look(self, active: _WatchedChanges | None = None) -> None:
        """Take a new snapshot, and blame each change since the last one on the users or sessions that were running.

        `active` is an attempt whose code has just run. A field that has its original value again is blamed on nobody.
        """
        before = self._seen
        self._seen = snapshot_of(self._shared)
        # If the steps of two users have overlapped, either may have seen what the other wrote. So both count.
        suspects = {attempt.party for attempt in self._attempts if attempt.is_in_step or attempt is active}
        # Hooks run between steps. If every attempt waits for its model, the program itself has made the change.
        suspects = suspects or {attempt.party for attempt in self._attempts if not attempt.model_calls}
        for field in changed_fields(before, self._seen) if suspects else ():
            self._originals.setdefault(field, before.field(field))
            self._writers.setdefault(field, set()).update(suspects)

        for field, original in [*self._originals.items()]:
            if self._seen.field(field).digest == original.digest:
                del self._originals[field], self._writers[field]

    def place_changed_by_others(self, party: _Party, option: str) -> str | None:
        """Return a place such as `deps.cart` that somebody other than `party` has changed, or None."""
        field = next((field for field, writers in self._writers.items() if writers != {party}), None)
        if field is None:
            return None
        # The keys of a dict may be the other user's data.
        return f"{option}.{field}" if field and not isinstance(self._shared, dict) else option


class _TurnChanges(StateChanges):
    """Takes the state at the first step for its start, after the hooks that each replay runs again."""

    _has_begun = False

    def recording[**P](
        self, body: Callable[P, Awaitable[dict[str, Any]]], *, between_steps: bool = False
    ) -> Callable[P, Awaitable[dict[str, Any]]]:
        self._begin()
        return super().recording(body, between_steps=between_steps)

    def restore(self, result: dict[str, Any]) -> dict[str, Any]:
        self._begin()
        return super().restore(result)

    def _begin(self) -> None:
        """At the first call, take the present state as the start against which changes are recorded and restored."""
        if not self._has_begun:
            self._has_begun = True
            self._start = self._known = snapshot_of(self._root)


class _WatchedChanges(_TurnChanges):
    """The changes of one attempt, which is refused once another party has changed the shared object."""

    def __init__(
        self, state: object, kind: object, option: str, owner: str, is_shared: bool, watch: _Watch, party: _Party
    ) -> None:
        super().__init__(state, kind, option, owner=owner, is_shared=is_shared)
        self.party = party
        self.model_calls = 0  # for which it waits now
        self._option = option
        self._watch = watch

    @property
    def is_in_step(self) -> bool:
        """Whether a step that it records is running."""
        return self._running > 0

    def recording[**P](
        self, body: Callable[P, Awaitable[dict[str, Any]]], *, between_steps: bool = False
    ) -> Callable[P, Awaitable[dict[str, Any]]]:
        recorded = super().recording(body, between_steps=between_steps)

        async def watched(*args: P.args, **kwargs: P.kwargs) -> dict[str, Any]:
            self.require_unshared()
            try:
                return await recorded(*args, **kwargs)
            finally:
                self._watch.look(self)

        return watched

    @contextmanager
    def awaiting_model(self) -> Iterator[None]:
        self.require_unshared()
        self.model_calls += 1
        try:
            yield
        finally:
            self._watch.look()
            self.model_calls -= 1
        self.refuse_if_changed()

    def require_unshared(self) -> None:
        """Look at the shared object now, and raise `GiveUp` if another user or session has changed it."""
        self._watch.look(self)
        self.refuse_if_changed()

    def refuse_if_changed(self) -> None:
        """Raise `GiveUp` if the last look has found a change by another party."""
        place = self._watch.place_changed_by_others(self.party, self._option)
        if place is not None:
            raise GiveUp(
                f"all tasks share one {self._option}, and a task of another {self.party[0]} has changed {place}; give "
                f"a function of the task that makes a new object, or `lambda task: shared` to share it on purpose. "
                "What a session needs in its next turn goes into `keep`, or into a graph's state"
            )
