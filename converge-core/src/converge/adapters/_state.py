"""`adapter_state`: where an adapter's hooks keep what they learn, although no object of theirs lives that long."""

from typing import Any

from converge.core.tools import current_call
from converge.runtime._work.job import current_job


def adapter_state() -> dict[str, Any]:
    """Return a dict that lasts while the calling task, step, tool or `@app.agent` function runs.

    Its threads and asyncio tasks get the same dict, and its next try gets an empty one. Nothing is stored. All adapters
    share the dict, so use the name of your package as the key. In other code, each call returns a new dict.
    """
    try:
        return current_call()._inner_calls.adapter_state
    except RuntimeError:  # an `@app.agent` function has no call, unless a budget, a grant or `[approvals]` applies
        job = current_job.get()
    state: dict[str, Any] = {} if job is None else vars(job).setdefault("adapter_state", {})
    return state
