"""What an agent keeps across restarts: its spending, and the histories of its messages."""

from __future__ import annotations

import hashlib
import logging
from typing import TYPE_CHECKING, Any, Final

from converge.extensions.llm._agent.memory import Memory, MemoryWindow

if TYPE_CHECKING:
    from converge.core.clock import Clock
    from converge.core.message import Message
    from converge.extensions.llm._agent.budget import Ledger
    from converge.extensions.llm._agent.host import Host

__all__ = ["Records"]

_STORE_PAUSE_SEC: Final = 1.0
_MAX_SENDERS: Final = 1_024  # in memory
_log = logging.getLogger(__name__)


class Records:
    """Loads and saves `conversation:<agent id>`. A sender's history is stored like a session, and expires like one."""

    def __init__(self, agent: Host, ledger: Ledger, window: MemoryWindow, clock: Clock) -> None:
        self._agent, self._ledger, self.window, self._clock = agent, ledger, window, clock
        self.shared = Memory(window)
        self.has_news = False
        self._by_sender: dict[str, Memory] = {}  # by key, the latest last
        self._loaded_from: object = None  # the context whose store was read
        self._record: dict[str, Any] | None = {"spent": {}}  # as loaded; None if it must not be overwritten
        self._saves_memory = True
        self._not_before = 0.0  # on the monotonic clock

    async def history(self, message: Message | None) -> Memory | None:
        """Return the history that belongs to a message. Whoever only claims to be its sender gets another."""
        if self.window.shared:
            return self.shared
        inherited = [] if self.window.shared is False else self.shared.to_plain()
        if message is None or not message.sender:
            (memory := Memory(self.window)).restore(inherited)
            return memory
        who = ascii((self._agent.id, message.sender, message.is_signed and message.verify()))
        key, context = f"agent-session:{hashlib.sha256(who.encode()).hexdigest()}", self._agent._context
        if key in self._by_sender:
            memory = self._by_sender.pop(key)
        else:
            memory = Memory(self.window)
            try:
                if context is not None and context.store is not None:
                    stored: Any = await context.run(context.store.get, key)
                    forgotten = memory.restore(inherited if stored is None else stored["state"])
                    self._agent._note_trimmed(forgotten, "the limits of its memory")
            except Exception:  # noqa: BLE001  # the record stays as it is
                self._agent.counts.add("memory_lost")
                _log.exception("%s: it answers without the history in %r, which cannot be read", self._agent.name, key)
                return None
        self._by_sender[key] = memory
        if len(self._by_sender) > _MAX_SENDERS:
            del self._by_sender[next(iter(self._by_sender))]
        return memory

    async def load(self) -> bool:
        """Load the stored memory and spending. Return False while that fails, in which case no call is allowed."""
        context = self._agent._context
        if context is None or context.store is None or context is self._loaded_from:
            return True
        if (pause := self._not_before - self._clock.monotonic()) > 0:
            context.call_again(pause)
            return False
        try:
            stored = await context.run(context.store.get, self._key)
        except Exception:  # noqa: BLE001  # a store may raise anything; it is asked again
            self._not_before = self._clock.monotonic() + _STORE_PAUSE_SEC
            context.call_again(_STORE_PAUSE_SEC)
            _log.exception("%s: could not read its spending; no model calls until it can", self._agent.name)
            return False
        if stored is not None and self._loaded_from is None:
            self._restore(stored)
            if self.shared and self.window.shared is None:
                text = (
                    "%s: new senders still see the history that all have shared; to end that, set memory.shared = false"
                )
                _log.warning(text, self._agent.name)
        self._loaded_from = context
        return True

    def _restore(self, stored: object) -> None:
        record = self._record = stored if isinstance(stored, dict) else {}
        try:
            self.shared.restore(record.get("memory"))
        except ValueError:
            self._agent.counts.add("memory_lost")
            self._saves_memory = False
            _log.exception(
                "%s: its memory in %r cannot be read and is kept; a new one is not stored", self._agent.name, self._key
            )
        try:
            self._ledger.restore(record.get("spent"))
        except ValueError:
            self._agent.counts.add("memory_lost")
            self._record = None
            _log.exception(
                "%s: its spending record in %r is damaged; see `converge store check`", self._agent.name, self._key
            )

    async def save(self) -> bool:
        """Store the memory and spending. Return False on failure."""
        context, self.has_news = self._agent._context, False
        if context is None or context.store is None or self._record is None:
            return True
        changed = {key: memory for key, memory in self._by_sender.items() if memory.has_changed}
        for memory in changed.values():
            memory.has_changed = False
        try:
            for key, memory in changed.items():
                await context.run(context.store.put, key, {"state": memory.to_plain(), "used_at": self._clock.time()})
            await context.run(context.store.put, self._key, self._present(self._record))
        except Exception:  # noqa: BLE001  # only a restart would miss the record
            self._agent.counts.add("memory_failures")
            _log.exception("%s: could not store its memory and spending", self._agent.name)
            return False
        return True

    def _present(self, stored: dict[str, Any]) -> dict[str, Any]:
        record = {"memory": [], **stored, "spent": stored["spent"] | self._ledger.spent.to_plain()}
        if self._saves_memory and self.window.shared:
            record["memory"] = self.shared.to_plain()
        return record

    @property
    def _key(self) -> str:
        return f"conversation:{self._agent.id}"
