"""The seam through which a backtest answers the calls of a body, in place of their effects.

A store with a method `_interceptor_for(replay)` gives each `Replay` on it an `Interceptor`. The seam belongs to the
store, so that no durable task in such a store can perform a call unseen. No store of a deployment has the method.
"""

from typing import NamedTuple, Protocol
lazy from collections.abc import Awaitable, Callable, Collection

lazy from converge.app._workflows.api.session_access import SessionAccess
lazy from converge.app._workflows.identity.call_identity import Call, Request
lazy from converge.coordination._journal import Entry
lazy from converge.core.task import Task


class OfferedTools(NamedTuple):
    """The names of the tools in a request to a model. The vendor itself runs the `hosted` ones."""

    functions: Collection[str]
    hosted: Collection[str]


class Interceptor(Protocol):
    """Sees each call of one attempt, and decides whether the call is performed."""

    @property
    def sessions(self) -> SessionAccess:
        """Stands in for the stored session of the task."""

    def task_for_body(self, task: Task) -> Task:
        """Return the task as the body gets it."""

    def note_call(self, call: Call, request: Request) -> None:
        """Learn of a call that the body has made."""

    def note_tool_with_effects(self, name: str) -> None:
        """Learn that the agent is about to call a tool of this name that is not read-only."""

    def take_subtask(self, call: Call, task: Task) -> Entry:
        """Take over a subtask, which is not submitted. Return the fields that name its task in the journal."""

    async def answer(self, call: Call, perform: Callable[[], Awaitable[Entry]]) -> Entry:
        """Return the outcome of a call. Only `perform` has its effect."""

    def note_model_request(self, call: Call, request_digest: str, tools: OfferedTools) -> None:
        """Within `perform`, learn what a model call is about to send. Raises to keep the request from being sent."""

    def once_key(self, key: str, call: Call) -> str:
        """Return the `once_key` of a call that is performed, given the `key` that it would have had."""
