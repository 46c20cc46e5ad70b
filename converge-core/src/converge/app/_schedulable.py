"""What task functions and agents share: a program can give them schedules while it runs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, ParamSpec

if TYPE_CHECKING:
    from converge.app._client import Client
    from converge.app._options import CallOptions
    from converge.core.task import Task

P = ParamSpec("P")


class Schedulable(Generic[P]):
    """Something that makes a task of the arguments `P`."""

    name: str
    _client: Client
    _options: CallOptions

    def _new_task(self, args: tuple[object, ...], kwargs: dict[str, object]) -> Task:
        """Return the task for these arguments of `submit`, before `with_options` applies `_options`."""
        raise NotImplementedError
