"""The reader of a chat, which gets a model's text from drafts."""

lazy from collections.abc import Callable

from converge.coordination._streams.drafts import DraftExchange, channel_of
from converge.coordination._streams.pages import Appender
from converge.coordination._streams.poll import POLL_SEC
from converge.coordination._streams.reader import TaskStream
lazy from converge.coordination._streams.drafts import Draft
lazy from converge.coordination._streams.merger import StreamSource
lazy from converge.coordination._streams.poll import Items
lazy from converge.coordination.task_manager import TaskManager

_PAUSE_SEC = 4 * POLL_SEC  # longer than drafts are gathered, so that it reads the store only when they cease


class DraftStream(TaskStream):
    """A `TaskStream` with `all` items, whose `read_async` can return a chat's text before that is stored.

    Its positions are of no use for a resume, since a crash may lose a draft.
    """

    def __init__(self, tasks: TaskManager, task_id: str, *, results: bool = False) -> None:
        super().__init__(tasks, task_id, all=True, results=results)
        self._exchange: DraftExchange | None = None
        self._has_asked = False
        self._followed: StreamSource | None = None  # the stream whose drafts it hears
        self._stop_hearing: Callable[[], None] = lambda: None
        self._latest_draft: Draft | None = None  # of `_followed`
        self._shown: dict[str, tuple[StreamSource, Draft]] = {}  # the latest draft that it has returned, by task

    def start_drafts(self, *, has_asked: bool = False) -> None:
        """Take drafts on the running event loop. Afterwards, call `stop_drafts` and `store_shown`.

        Say `has_asked` for the request that has submitted the task. A worker on its event loop then sends the drafts
        to no other process.
        """
        self._has_asked = has_asked
        self._exchange = DraftExchange.of(self._tasks)
        self._follow_source()

    def stop_drafts(self) -> None:
        """Take no more drafts. Call it on the same event loop."""
        self._exchange = None
        self._follow_nothing()

    @property
    def has_shown_unstored(self) -> bool:
        """Whether this reader has returned text from a draft, and has not found that text in the store since."""
        return any(source.lacks_items_of(draft.batch) for source, draft in self._shown.values())

    def store_shown(self) -> None:
        """Store the text that this reader has returned from drafts, unless it is stored, or a later attempt has begun.

        It blocks. The worker of a cancelled task stores nothing more, so without this the text would be lost.
        """
        for source, draft in [*self._shown.values()]:
            if source.lacks_items_of(draft.batch):
                Appender.store_draft(self._tasks, source.task_id, draft)
        self._shown = {}

    async def read_async(self, timeout: float = 0.0) -> Items | None:
        """See `TaskStream`."""
        return self._take_draft() or await super().read_async(timeout)

    def _take_draft(self) -> Items:
        """Return the new items of the latest draft, and remember that draft for `store_shown`."""
        self._follow_source()
        draft = self._latest_draft
        items = [] if draft is None else self._merger.add_draft(draft)
        if draft is not None and items:
            source = self._merger.source
            self._shown[source.task_id] = source, draft
            self._pause_sec = _PAUSE_SEC
        return items

    def _follow_source(self) -> None:
        """Hear the drafts of the stream whose page comes next, which changes at a handoff."""
        source = self._merger.source
        if source is self._followed or self._exchange is None:
            return
        self._follow_nothing()
        if (channel := channel_of(self._tasks, source.task_id)) is None:
            return

        def hear(draft: Draft) -> None:
            # A draft from another thread may have been on its way when the source changed.
            if source is not self._followed:
                return
            if self._latest_draft is not None and draft.order <= self._latest_draft.order:
                return
            self._latest_draft = draft
            if self._poll is not None:
                self._poll.offer_draft(self, is_ahead=draft.pages_before > source.next_page)

        self._followed = source
        self._stop_hearing = self._exchange.follow(channel, hear, has_asked=self._has_asked)

    def _follow_nothing(self) -> None:
        if self._followed is not None:
            self._stop_hearing()
        self._followed = None
        self._latest_draft = None
