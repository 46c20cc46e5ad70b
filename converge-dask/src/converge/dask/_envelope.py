"""How a job travels to a Dask worker, and its outcome back.

Both travel as bytes that Dask does not look into. So the scheduler needs no Converge, and a Dask worker without it can
say what it lacks. Dask would also log the error of a tool, and replace one that has a long text.
"""

import pickle
from functools import partial
from typing import Final, Literal
lazy from collections.abc import Callable

from converge.core.errors import ToolFailed

type Reply = tuple[Literal["returned", "raised", "not loaded"], bytes]

# Dask would send a function by its name, which needs Converge on the scheduler, or as bytecode, which crashes a Python
# of another minor version. So this one travels as text. It may use only the standard library.
_RUN_JOB_SOURCE: Final = """
import pickle

def run_job(pickled_job):
    try:
        job = pickle.loads(pickled_job)
    except Exception as error:
        return "not loaded", pickle.dumps(f"{type(error).__name__}: {error}")
    try:
        return "returned", pickle.dumps(job())
    except Exception as error:
        return "raised", pickle.dumps(error)
"""
# `exec` defines the function, and returns None.
_RUN_JOB_EXPRESSION: Final = "exec(source) or run_job(pickled_job)"


def wrap_job(job: Callable[[], object]) -> Callable[[], Reply]:
    """Return a function for `Client.submit`, which runs `job` and returns what `unwrap_reply` takes."""
    variables = {"source": _RUN_JOB_SOURCE, "pickled_job": pickle.dumps(job)}
    return partial(eval, _RUN_JOB_EXPRESSION, variables)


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
