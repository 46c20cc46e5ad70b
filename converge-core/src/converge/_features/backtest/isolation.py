"""Cuts a program off from its deployment, for the rest of this process's life."""

from __future__ import annotations

import json
import os
import sys
from typing import TYPE_CHECKING, Any, Final

from converge.app._client import _clients
from converge.app._current_replay import current_replay
from converge.application._registry import RUN_VARIABLE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from converge._features.backtest.scratch import Scratch
    from converge.application._registry import Program

_SOCKET_EVENTS: Final = frozenset({"socket.connect", "socket.sendto", "socket.sendmsg"})
_PROCESS_EVENTS: Final = frozenset(
    {"subprocess.Popen", "os.system", "os.posix_spawn", "os.spawn", "os.exec", "os.fork"}
)
_ACTIONS: Final = {
    **dict.fromkeys(_SOCKET_EVENTS, "opens a connection"),
    **dict.fromkeys(_PROCESS_EVENTS, "starts a process"),
    # converge-llm raises this event, since a model's client may use a connection that a step has left open.
    "converge.model_call": "asks a model",
}


def redirect_apps(programs: Sequence[Program], scratch: Scratch) -> None:
    """Give the scratch store to every app of this process, and a store in memory to those of its task processes."""
    for client in [*_clients]:
        client.app_store._open_store = lambda: scratch.store
        client.app_store._store = scratch.store
        client.app_store.tasks_if_open = scratch.tasks
        client.caller._names_store = bool
        client.runs.with_workers.add(scratch)
    for program in programs:
        for source in program._registered.values():  # the scratch store has no pools
            source._entry = {key: value for key, value in source._entry.items() if key != "pools"}
    files = [str(program._file) for program in programs]
    os.environ[RUN_VARIABLE] = json.dumps([{"use": "memory"}, files])


def guard_bodies() -> None:
    """Skip each trial whose body opens a connection, starts a process or asks a model, and prevent that."""
    sys.addaudithook(_refuse_in_body)


def guard_facts(scratch: Scratch) -> None:
    """Skip each trial in which code that really runs calls `recall`, which would find no facts."""

    def skip_at_recall(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "converge.recall" and (trial := scratch.trial_of(arguments[0])) is not None:
            trial.skip("code that really runs has called recall, and the facts of that time are not known")

    sys.addaudithook(skip_at_recall)


def _refuse_in_body(event: str, _arguments: object) -> None:
    what = _ACTIONS.get(event)
    if what is None:
        return
    replay: Any = current_replay.get()
    if replay is None:
        return
    replay.interceptor.trial.skip(f"its code {what} outside of any step or tool; move that into one")
    raise PermissionError(f"a backtest stops code that {what} outside of any step or tool")
