"""The calls of a body that may differ from the recorded ones."""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING

from converge._features.durable.api.client_calls import ClientCalls
from converge._features.durable.concurrency.branch_states import BranchWait
from converge._features.durable.lenient.calls import LenientCalls
from converge._features.durable.lenient.detours import Detours
from converge._features.durable.lenient.order import LenientOrder
from converge._features.durable.lenient.sites import Sites

if TYPE_CHECKING:
    from converge._features.durable.concurrency.wait_queues import WaitQueues
    from converge._features.durable.identity.call_identity import Call, Request
    from converge._features.durable.identity.call_sites import Stack
    from converge.coordination._journal import Entry


class LenientReplay(ClientCalls):
    """Records where each call stands in the source, and lets in the calls that a deploy seems to have added."""

    is_strict = False
    _calls: LenientCalls

    def _calls_and_order(self, queues: WaitQueues) -> tuple[LenientCalls, LenientOrder]:
        self.sites = Sites(self.marks)
        calls = LenientCalls(self.entries, self.sites, self.facts)
        self._detours = Detours(self.entries, self.facts, calls, self.sites, self.body, queues)
        self._detours.only_new = calls.is_cleanup = self.cleanup is not None
        order = LenientOrder(self.facts, self.body, queues, self.loop_events.fire, self.fail, self.mismatch)
        order.detours, order.has_made = self._detours, partial(self.sites.is_of, self.project.version)
        return calls, order

    def identify(self, request: Request) -> Call:
        call = super().identify(request)
        if self.cleanup is not None and self.cleanup.allows(call) and self._handles_added_failure():
            self._detours.owed.add(call.entry_key)
        return call

    def is_new_code(self, stack: Stack) -> bool:
        return self.sites.is_new(stack)

    def give_up_added_waits(self, until: float) -> bool:
        """In a cleanup, stop waiting for what a deploy has added and may outlast `until`. Return whether any did."""
        entry_keys = {
            call.entry_key
            for task, call in self.body.awaiting.items()
            if self.cleanup is not None and self.is_in_way_of_cleanup(call) and not self.cleanup.allows(call)
            if not call.has_effect
            and isinstance(wait := self.body.suspended.get(task), BranchWait)
            and wait.until >= until
        }
        if entry_keys:
            self._detours.added -= entry_keys
            self.order.wake()
        return bool(entry_keys)

    def _is_added(self, call: Call) -> bool:
        return call.entry_key in self._detours.added

    async def _admit_new(self, call: Call) -> None:
        while self._calls.is_barred(call):
            await self.suspend(self._calls.reached.wait(), call)
        if (refusal := self._detours.refusal_after_undo(call)) is not None:
            self.fail(refusal)

    def _handles_added_failure(self) -> bool:
        """Return whether the caller handles the error of a call that a deploy has added."""
        error = sys.exception()
        causes = () if error is None else self.failures.escaped(error)
        return any(self.entries[entry_key].get("added") and self.has_failed(entry_key) for entry_key in causes)

    def _site_fields(self, call: Call) -> Entry:
        """Note where `call` stands in the code, and return the fields by which its entry refers to that."""
        if call.site is None:
            return {}
        for entry_key, mark in self.sites.describe(call.site):
            self.writer.note(entry_key, mark)
        return {"site": call.site.id}
