"""Turning stored pages into the items that a reader gets. No I/O.

An agent that hands its task over stores a `handoff` extra, and the specialist writes only to a stream of its own. A
reader goes through that stream to its end, and then returns. A workflow shows an agent in the same way. The order so
depends on the stored pages alone, and each read gives an item the same position and the same number of its round, which
is one reply of a model. Items call that number "turn".
"""

from collections import deque
from dataclasses import dataclass, field
from typing import Any, Final

from converge.coordination._streams.pages import HANDOFF, RESULT, numbered, with_extras
lazy from converge.coordination._streams.drafts import Draft
lazy from converge.coordination._streams.pages import Page
lazy from converge.core.plain import Plain

type Numbered = list[tuple[int, Plain]]
_OF_A_REPLY: Final = ("turn", "text", "source")
_OF_AN_AGENT: Final = (*_OF_A_REPLY, "tool_call", "tool_result")


@dataclass
class _OpenBatch:
    """A batch that a reader knows only from drafts, or from the parts that readers have stored of them."""

    taken: int = 0
    """How many of its items the reader has got."""
    stored: int = 0
    """How many of those it has found in pages."""


@dataclass
class StreamSource:
    """The stream of one task: the one that was asked for, or that of a specialist."""

    task_id: str
    next_page: int = 0
    has_ended: bool = False
    """Whether its task had ended at the last read."""
    shows_text: bool = True
    """False if an agent before it checks the answer, and streams the checked text itself."""
    round_offset: int = 0
    handed_in_round: int = 0
    has_own_answer: bool = False
    """Whether it is a workflow that has only shown an agent, and has not handed its task over."""
    repeats_answer: bool = False
    """Whether its remaining text only repeats what the reader has got from its specialist's stream."""
    unread: deque[tuple[Any, bool]] = field(default_factory=deque)
    """The items that wait for the end of a specialist's stream, and whether each is an extra."""
    open_batches: dict[str, _OpenBatch] = field(default_factory=dict)
    latest_claim: tuple[int, float] = (0, 0.0)
    """The attempt and the time of its claim, as far as pages and drafts have told them."""

    def lacks_items_of(self, batch_id: str) -> bool:
        """Return whether the pages so far lack an item that has come in a draft of this batch."""
        batch = self.open_batches.get(batch_id)
        return batch is not None and batch.taken > batch.stored

    def queue_page(self, page: Page) -> None:
        """Add the entries of `page` to `unread`, without those that have come in drafts."""
        self.latest_claim = max(self.latest_claim, (page["attempt"], 0.0))
        entries = with_extras(page)
        batch = self.open_batches.pop(page["batch"], _OpenBatch())
        self.unread += entries[batch.taken - batch.stored :]
        # A reader has stored this page from a draft. The rest of its batch may follow in another page.
        if "is_part" in page:
            stored = batch.stored + len(entries)
            self.open_batches[page["batch"]] = _OpenBatch(taken=max(batch.taken, stored), stored=stored)

    def queue_draft(self, draft: Draft) -> None:
        """Add the new items of `draft` to `unread`, if it goes on where the pages so far have ended."""
        claim = draft.attempt, draft.claimed_at or 0.0
        # A worker that has lost its task may go on writing for a moment.
        if claim < self.latest_claim:
            return
        if draft.batch not in self.open_batches and draft.pages_before != self.next_page:
            return
        self.latest_claim = claim
        batch = self.open_batches.setdefault(draft.batch, _OpenBatch())
        self.unread += [(item, False) for item in draft.items[batch.taken :]]
        batch.taken = max(batch.taken, len(draft.items))


class Merger:
    """Numbers the items of a task and of the specialists to which it is handed over."""

    def __init__(self, task_id: str, *, shows_all: bool, shows_results: bool) -> None:
        self.root = StreamSource(task_id)
        self.source = self.root
        """The stream whose next page is needed."""
        self.is_plain = not (shows_all or shows_results)
        """Whether the items so far are the stored ones, at their stored positions."""
        self.hides_inner_agents = False
        """Whether to leave out the text and tool calls of agents that the root, a workflow, runs in its own task."""
        self._shows_all = shows_all
        self._shows_results = shows_results
        self._callers: list[StreamSource] = []
        self._position = 0
        self._last_round = 0
        self._has_text = False  # in the latest round
        self._results: dict[str, Plain] = {}  # by the id of the call, until its `tool_result` comes

    def add(self, pages: list[Page]) -> Numbered:
        """Take the next pages of `source`, and return the items up to the next handoff."""
        self.source.next_page += len(pages)
        items: Numbered = []
        for page in pages:
            if self.is_plain and "extras" in page and _has_handoff(page):
                self.is_plain = False
                self._position = page["count"] - len(page["items"])
            if self.is_plain:
                items += numbered(page)
            else:
                self.source.queue_page(page)
        return items + self._take_unread()

    def add_draft(self, draft: Draft) -> Numbered:
        """Take a draft of `source`, and return its new items. Only for a merger that `shows_all`."""
        self.source.queue_draft(draft)
        return self._take_unread()

    def leave_specialist(self, *, has_answered: bool) -> Numbered:
        """Go back to the caller of `source`, whose pages have all been added. Return the caller's items that waited.

        `has_answered` says that the specialist has answered. If its text was shown, and the caller has no answer of its
        own, the caller's reply only repeats that text, and is left out.
        """
        caller = self.source = self._callers.pop()
        caller.round_offset = self._last_round - caller.handed_in_round
        caller.repeats_answer = has_answered and self._has_text and not caller.has_own_answer
        return self._take_unread()

    def _take_unread(self) -> Numbered:
        items: Numbered = []
        while self.source.unread:
            stored, is_extra = self.source.unread.popleft()
            shown = self._take_extra(stored) if is_extra else self._take_item(stored)
            for item in shown:
                self._position += 1
                items.append((self._position, item))
        return items

    def _take_extra(self, extra: dict[str, Any]) -> list[Plain]:
        if extra["type"] == RESULT:
            if self._shows_results:
                self._results[extra["id"]] = extra["result"]
            return []
        if extra["type"] == HANDOFF:
            self._enter_specialist(extra)
            extra = {"type": HANDOFF, "agent": extra["agent"], "task": extra["task"]}
        return [extra] if self._shows_all else []

    def _enter_specialist(self, handoff: dict[str, Any]) -> None:
        """Make the stream of the task in `handoff` the `source`. Its rounds are numbered on from the caller's."""
        caller = self.source
        caller.handed_in_round = handoff["turn"]
        caller.has_own_answer = handoff.get("returns", False)
        self._last_round = max(self._last_round, caller.handed_in_round + caller.round_offset)
        self._has_text = False
        self._callers.append(caller)
        shows_text = caller.shows_text and handoff["shows_text"]
        self.source = StreamSource(handoff["task"], shows_text=shows_text, round_offset=self._last_round)

    def _take_item(self, item: Any) -> list[Plain]:  # noqa: ANN401  # whatever the task has emitted
        """Return a list with a stored item as the reader gets it, or an empty list if the reader does not get it.

        A "turn" gets its round number in the merged stream, and a "tool_result" gets the result of its call.
        """
        if not self._is_shown(item.get("type") if isinstance(item, dict) else None):
            return []
        if self.hides_inner_agents and self.source is self.root and _is_of_inner_agent(item):
            return []
        match item:
            case {"type": "text"}:
                self._has_text = True
            case {"type": "turn", "turn": int(own_round)}:
                round_number = own_round + self.source.round_offset
                self._last_round = max(self._last_round, round_number)
                self._has_text = False
                return [item | {"turn": round_number}]
            case {"type": "tool_result", "id": str(call_id)} if call_id in self._results:
                return [item | {"result": self._results.pop(call_id)}]
        return [item]

    def _is_shown(self, kind: object) -> bool:
        """Return whether the reader gets an item of the present `source` whose "type" is `kind`."""
        source = self.source
        if source is not self.root and kind not in _OF_AN_AGENT:
            # The reader of an agent may know no other items, and they may hold any text.
            return self._shows_all and source.shows_text
        if source.repeats_answer and kind in _OF_A_REPLY:
            return False
        return source.shows_text or kind not in ("text", "source")


def _is_of_inner_agent(item: object) -> bool:
    """Return whether an item in a workflow's own stream is an agent's text or call, and no progress card or step."""
    match item:
        case {"progress": True} | {"step": True}:
            return False
        case {"type": "turn" | "text" | "tool_call"}:
            return True
    return False


def _has_handoff(page: Page) -> bool:
    return any(extra["type"] == HANDOFF for _, extra in page["extras"])
