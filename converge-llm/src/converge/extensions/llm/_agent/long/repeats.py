"""When a model may make a failed call again.

The same call in the same world fails in the same way, so a repeat needs a success in between, which *unlocks* it. A
failed call may have acted before it failed, so its repeat gets its `once_key`.

A repeat counts once towards the total of a grant. Once a repeat has succeeded, an equal call gets a new key. An effect
that has timed out is never repeated, and any error with `Timeout` in the name of its class counts as a timeout.
"""

import json
from typing import Final, NamedTuple
lazy from collections.abc import Mapping

from attrs import define

from converge.extensions.llm._agent.long.choices import Repeat
lazy from converge.core.agent import Outcome
lazy from converge.core.decisions import InvokeTool

_HAS_RUN: Final = "the tool has run, but "


class WrittenCall(NamedTuple):
    """A call as the model has written it, and whether its tool is `read_only`."""

    call: InvokeTool
    is_lookup: bool

    def unlocks(self, failed: WrittenCall) -> bool:
        """Return whether its success may have removed the cause for which another call has `failed`."""
        return failed.is_lookup or not self.is_lookup


@define
class _Failure:
    use: WrittenCall
    key: str
    """That of the step whose `once_key` the call had."""
    tries: int
    """How often it has failed since it was last unlocked."""
    is_final: bool


class FailedCalls:
    """The calls of a task that have failed, and have not succeeded since. A lookup gets `lookup_tries` in a row."""

    def __init__(self, lookup_tries: int) -> None:
        self._lookup_tries = lookup_tries
        self._failures: dict[str, _Failure] = {}  # by `key_of` the call

    def note_success(self, use: WrittenCall) -> None:
        """Learn that a call has succeeded."""
        if not self._failures:
            return
        self._failures.pop(key_of(use.call), None)
        for failure in self._failures.values():
            if use.unlocks(failure.use):
                failure.tries = 0

    def note_failure(self, use: WrittenCall, outcome: Outcome, key: str) -> None:
        """Learn that a call has failed or was refused. It had the `once_key` of the step `key`."""
        call_key = key_of(use.call)
        earlier = self._failures.get(call_key)
        if outcome.status != "failed":  # it has not run, so it has no key to keep
            if earlier is not None:
                earlier.is_final = True
            return
        error = outcome.error or ""
        is_final = error.startswith(_HAS_RUN) if use.is_lookup else outcome.may_be_done
        tries = 1 if earlier is None else earlier.tries + 1
        self._failures[call_key] = _Failure(use, key, tries, is_final=is_final)

    def unlock_all(self) -> None:
        """Let each call be made again, because the task was given up, and is now retried."""
        for failure in self._failures.values():
            failure.tries = 0
            failure.is_final = False

    def repeats_among(self, uses: Mapping[int, WrittenCall]) -> dict[str, Repeat]:
        """Return the permissions to repeat a failed call, for the calls of one reply.

        `uses` and the result are both keyed by the index of a call in that reply. A call that has used up its tries
        gets a permission only if an earlier call of the reply can unlock it.
        """
        repeats = {}
        earlier: dict[str, int] = {}  # the first index of each call
        for index, use in uses.items():
            call_key = key_of(use.call)
            if call_key in earlier:  # whether the first has failed again is not known yet
                continue
            failure = self._failures.get(call_key)
            if failure is not None and not failure.is_final:
                unlocking = [other for other in earlier.values() if uses[other].unlocks(use)]
                if failure.tries < (self._lookup_tries if use.is_lookup else 1):
                    repeats[str(index)] = Repeat(failure.key)
                elif unlocking:  # such as an edit, before the tests run again
                    repeats[str(index)] = Repeat(failure.key, after=unlocking)
            earlier[call_key] = index
        return repeats


def key_of(call: InvokeTool) -> str:
    """Return a key that is equal for identical tool calls."""
    return f"{call.tool_name} {json.dumps(call.params, sort_keys=True, default=repr)}"
