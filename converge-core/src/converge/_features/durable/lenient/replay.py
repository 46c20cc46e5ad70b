"""The calls of a body that may differ from the recorded ones."""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING

from converge._features.durable.body import Wait
from converge._features.durable.lenient.calls import LenientCalls
from converge._features.durable.lenient.detours import Detours
from converge._features.durable.lenient.order import LenientOrder
from converge._features.durable.lenient.sites import Sites
from converge._features.durable.recording import Recording

if TYPE_CHECKING:
    from converge._features.durable.held import Held
    from converge._features.durable.identity import Call, Request
    from converge._features.durable.source import Stack
    from converge.coordination._journal import Entry


class LenientReplay(Recording):
    """Records where each call stands in the source, and lets in the calls that a deploy seems to have added."""

    is_strict = False
    _calls: LenientCalls

    def _calls_and_order(self, held: Held) -> tuple[LenientCalls, LenientOrder]:
        self.sites = Sites(self.marks)
        calls = LenientCalls(self.entries, self.sites, self.facts)
        self._detours = Detours(self.entries, self.facts, calls, self.sites, self.body, held)
        self._detours.only_new = calls.is_cleanup = self.cleanup is not None
        order = LenientOrder(self.facts, self.body, held, self.loop_events.fire, self.fail, self.misfit)
        order.detours, order.has_made = self._detours, partial(self.sites.is_of, self.project.version)
        return calls, order

    def identify(self, request: Request) -> Call:
        call = super().identify(request)
        if self.cleanup is not None and self.cleanup.allows(call) and self._handles_added_failure():
            self._detours.owed.add(call.slot)
        return call

    def is_new_code(self, stack: Stack) -> bool:
        return self.sites.is_new(stack)

    def give_up_added_waits(self, until: float) -> bool:
        """In a cleanup, stop waiting for what a deploy has added and may outlast `until`. Return whether any did."""
        slots = {
            call.slot
            for task, call in self.body.awaiting.items()
            if self.cleanup is not None and self.is_in_way_of_cleanup(call) and not self.cleanup.allows(call)
            if not call.has_effect and isinstance(wait := self.body.suspended.get(task), Wait) and wait.until >= until
        }
        if slots:
            self._detours.added -= slots
            self.order.wake()
        return bool(slots)

    def _is_added(self, call: Call) -> bool:
        return call.slot in self._detours.added

    async def _admit_new(self, call: Call) -> None:
        while self._calls.is_barred(call):
            await self.suspend(self._calls.reached.wait(), call)
        if (refusal := self._detours.refusal_after_undo(call)) is not None:
            self.fail(refusal)

    def _handles_added_failure(self) -> bool:
        """Return whether the caller handles the error of a call that a deploy has added."""
        error = sys.exception()
        causes = () if error is None else self.failures.escaped(error)
        return any(self.entries[slot].get("added") and self.has_failed(slot) for slot in causes)

    def _site_fields(self, call: Call) -> Entry:
        """Note where `call` stands in the code, and return the fields by which its entry refers to that."""
        if call.site is None:
            return {}
        for slot, mark in self.sites.describe(call.site):
            self.writer.note(slot, mark)
        return {"site": call.site.id}
