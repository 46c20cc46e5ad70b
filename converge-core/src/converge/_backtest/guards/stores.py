"""Cuts a program off from the stores of its deployment: its apps get the scratch store, and others refuse writes."""

import os
import sys
from typing import Any, Final
lazy from collections.abc import Callable, Sequence

from converge._backtest.guards.origins import current_origin, program_line, refuse
from converge._backtest.guards.patches import wrap
from converge.app._client import Client
from converge.application._registry import BACKTEST_RUN, RUN_VARIABLE
from converge.core._store.memory import MemoryStore
from converge.core._user_code import _library_prefixes
from converge.core.errors import StoreError
from converge.core.store import Store
from converge.runtime._work.job import Attempt
lazy from converge._backtest.scratch import Scratch
lazy from converge.application._registry import Program

_WRITES: Final = (
    *("put", "put_if_absent", "put_many", "compare_and_set", "compare_and_set_many"),
    *("delete", "delete_many", "delete_unchanged", "repair", "compact", "purge_deleted"),
)


class Stores:
    """Sends to `scratch` what the program would store."""

    def __init__(self, scratch: Scratch) -> None:
        self._scratch = scratch
        self._guarded: set[type] = set()

    def install(self) -> None:
        """Take over each app and store that is made from now on. Call this before the program is imported."""
        wrap(Client, "__init__", self._create_client)
        store_class: Any = Store
        store_class.__new__ = staticmethod(self._create_store)
        os.environ[RUN_VARIABLE] = BACKTEST_RUN  # for `is_backtest`, and for all apps of the task processes
        sys.addaudithook(self._skip_at_recall)

    def end_import(self, programs: Sequence[Program]) -> None:
        """Drop the tasks that the program has submitted so far, and take its agents out of their pools."""
        tasks = self._scratch.tasks
        for task_id in tasks.find_ids(""):
            tasks.cancel_task(task_id)
        for program in programs:
            for source in program._registered.values():  # the scratch store has no pools
                source._entry = {key: value for key, value in source._entry.items() if key != "pools"}

    def _create_client(self, initialize: Callable[..., None], client: Client, *_its_store: object) -> None:
        scratch = self._scratch
        initialize(client, lambda: scratch.store)
        client.app_store._store = scratch.store
        client.app_store.tasks_if_open = scratch.tasks
        client.runs.with_workers.add(scratch)

    def _create_store(self, kind: type[Store], /, *_args: object, **_kwargs: object) -> Store:
        if kind is not MemoryStore and kind not in self._guarded:
            self._guarded.add(kind)
            for name in _WRITES:
                if hasattr(kind, name):
                    wrap(kind, name, self._write_unless_shared)
        return object.__new__(kind)

    def _write_unless_shared(
        self, write: Callable[..., object], store: Store, /, *args: object, **kwargs: object
    ) -> object:
        if not store.shared:
            return write(store, *args, **kwargs)
        what = f"writes to a {type(store).__name__} of its own"
        if (origin := current_origin()) is not None:
            refuse(origin, what)
        line = program_line(lambda file: not file.startswith(_library_prefixes()))
        location = "" if line is None else f", at {line}"
        problem = f"code that really runs {what}{location}; a backtest only reads stores, so use the store of the app"
        attempt = Attempt.current()
        if attempt is not None and (trial := self._scratch.trial_of(attempt.task_id)) is not None:
            trial.skip(problem)
        raise StoreError(problem)

    def _skip_at_recall(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Skip each trial in which code that really runs calls `recall`, or uses a chat's thread."""
        if event == "converge.use_store" and (trial := self._scratch.trial_of(arguments[0])) is not None:
            trial.skip("code that really runs has used a chat's thread or other records that a backtest lacks")
        if event == "converge.recall" and (trial := self._scratch.trial_of(arguments[0])) is not None:
            trial.skip("code that really runs has called recall, and the facts of that time are not known")
