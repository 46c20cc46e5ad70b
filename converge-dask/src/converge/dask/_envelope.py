"""How a job travels to a Dask worker, and its outcome back.

Both travel as bytes that Dask does not look into. So the scheduler needs no Converge, and a Dask worker without it can
say what it lacks. Dask would also log the error of a tool, and replace one that has a long text.
"""

from __future__ import annotations

import pickle
from typing import TYPE_CHECKING, Literal, TypeAlias

from converge.core.errors import ToolFailed

if TYPE_CHECKING:
    from collections.abc import Callable

Reply: TypeAlias = tuple[Literal["returned", "raised", "not loaded"], bytes]


def wrap_job(job: Callable[[], object]) -> Callable[[], Reply]:
    """Return a function for `Client.submit`, which runs `job` and returns what `unwrap_reply` takes."""
    pickled_job = pickle.dumps(job)

    # Dask sends the code of a nested function, not its name. That code may use only the standard library.
    def run_job() -> Reply:
        try:
            loaded_job = pickle.loads(pickled_job)  # noqa: S301  # Dask runs whatever its clients send
        except Exception as error:  # noqa: BLE001  # an import may raise anything
            return "not loaded", pickle.dumps(f"{type(error).__name__}: {error}")
        try:
            return "returned", pickle.dumps(loaded_job())
        except Exception as error:  # noqa: BLE001  # `unwrap_reply` raises it
            return "raised", pickle.dumps(error)

    return run_job


def unwrap_reply(reply: Reply, tool: str) -> object:
    """Return the result of the job that has called `tool`, or raise its `ToolFailed`."""
    kind, pickled = reply
    value = pickle.loads(pickled)  # noqa: S301  # Dask's client unpickles every result
    if kind == "raised":
        raise value
    if kind == "not loaded":
        # Not `ToolNotStarted`: this may be Dask's repeat of a job that another Dask worker had begun.
        raise ToolFailed(
            f"a Dask worker cannot load the call of the tool {tool!r}: {value}; install the same Converge "
            "distributions on every Dask worker as here, and restart it"
        )
    return value
