"""`Memo`: a value that outlasts an attempt, for libraries that let a task resume."""

from functools import partial
from itertools import count
from typing import Any

from converge.app._typed_function import _any_class
from converge.core._lineage import digest
from converge.core.tools import current_call
from converge.runtime._work.job import Attempt, RemoteJob, access_memo, current_job
lazy from converge.core.plain import Plain


class Memo:
    """A value that the running task keeps for its next attempts, and that is deleted with the task.

    The n-th memo with this `name` and `about` in one attempt is the n-th in the next. `key` names it in all attempts.
    Create it where `current_call()` works. Any thread may then use it; `get` and `put` block.
    """

    def __init__(self, name: str, about: Plain = None) -> None:
        call = current_call()._memo_owner
        job = current_job.get()
        self._taken = call._memos
        for number in count():  # take the first key that no other memo of this attempt has
            self.key = digest(call._once_key, name, about, number)
            if self._taken.setdefault(self.key, self) is self:
                break
        if isinstance(job, RemoteJob):  # a task process reaches the store through its worker
            self._access = partial(_access_remote_memo, job)
        else:
            self._access = partial(access_memo, Attempt.current())

    def get(self) -> Any:  # noqa: ANN401  # what was put
        """Return the value, or None if there is none."""
        return _any_class().from_plain(self._access(self.key))

    def put(self, value: object) -> None:
        """Replace the value. Raises `TypeError` for one that a task could not return."""
        self._access(self.key, _any_class().to_plain(value))

    def release(self) -> None:
        """Let the next memo with this `name` and `about` take the place of this one, as after a call that failed."""
        del self._taken[self.key]


def _access_remote_memo(job: RemoteJob, key: str, *value: Plain) -> Any:  # noqa: ANN401  # plain data
    return job.request(("memo", key, value[0]) if value else ("memo", key))
