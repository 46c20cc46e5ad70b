"""Deleting a thread for its user: ending its work, and erasing its session as `converge forget --session` does.

A *tombstone* is what stays of a deleted thread: a note beside the user's list of threads, without any text. It is
written before the first record is erased. So the list still shows a thread whose deletion a crash has cut short, and a
late copy of a deleted message is recognised. Retention deletes it after `sessions_sec`, and `forget --user` erases it.
A thread whose deletion was cut short takes no message until its user has deleted it again.

A deletion writes no entry to the audit trail. A new message to the id of a deleted thread begins an empty thread.

A late duplicate of a deleted message gets a 409.
"""

import logging
import time
from http import HTTPStatus
from typing import Final
lazy from collections.abc import Sequence

from pydantic import BaseModel

from converge.chat._answers.turn import stop_task
from converge.chat._question import digest
from converge.chat._refusal import Refusal
from converge.chat._threads.thread_list import ThreadList
from converge.core.errors import StoreError
lazy from converge.chat._settings import Settings
lazy from converge.chat._threads.placement import SentMessage
lazy from converge.chat._threads.transcript import Dropped, Transcript, TranscriptEntry
lazy from converge.chat._user import ChatUser
lazy from converge.core.plain import Plain

TITLE_WHILE_DELETING: Final = "(partly deleted)"
_MAX_MESSAGES: Final = 1_000
_NOTICE_SEC: Final = 0.5  # for a worker to notice a stop
_CLEANUP_SEC: Final = 5.0  # for which a request waits until a stopped answer has undone its work
_PAUSE_SEC: Final = 0.1
_LEFT_TO_STAFF: Final = "our staff still have to undo something that this chat had begun; delete it again later"
_log = logging.getLogger("converge.chat")


class Tombstone(BaseModel):
    """The note. A thread that was never deleted has these defaults."""

    deletions: int = 0
    is_erasing: bool = False
    messages: list[str] = []
    """A digest of the id and the content of each deleted message, oldest first."""

    def check(self, message: SentMessage) -> None:
        """Raise `Refusal` if the thread cannot take this message because of a deletion."""
        if self.is_erasing:
            raise Refusal("this chat is being deleted; start a new chat", HTTPStatus.CONFLICT)
        if self.messages and digest(message.id, message.question.digest()) in self.messages:
            raise Refusal("this message belongs to a chat that was deleted; start a new chat", HTTPStatus.CONFLICT)


class Deletion:
    """The deletion of the thread `thread_id`, whose session is `session`. All methods block."""

    def __init__(self, settings: Settings, user: ChatUser, thread_id: str, session: str) -> None:
        self._tasks = settings.app.tasks
        self._agent = settings.agent.name
        self._list = ThreadList(self._tasks, self._agent, user.id)
        self._thread_id = thread_id
        self._session = session
        self._note = _note_of(session)

    def tombstone(self) -> Tombstone:
        """Return what is known of the thread's deletions."""
        return read_tombstone(self._list, self._session)

    def run(self, transcript: Transcript) -> None:
        """Erase the thread. Raises `Refusal` if a cleanup of its work has failed, or outlasts the request."""
        while True:
            self._end_work()
            sent: list[TranscriptEntry | Dropped] = [*transcript.read()]
            if sent or transcript.posts.exists:
                self._begin([*transcript.dropped, *sent])
            # This reads the approvals of all users once. A worker that writes before it notices the stop erases that
            # itself; after its crash, retention does so within two hours.
            self._tasks.forget_session(self._session, agents=[self._agent])
            # Another tab may have sent a message just before the tombstone was there.
            if not self._tasks._forgetting.turns(self._session) and not transcript.read():
                break
        self._list.remove(self._thread_id)
        self._list.notes.update(self._note, _as_erased)
        try:
            self._tasks.store.purge_deleted()
        except StoreError as error:  # the thread is gone, so its user could not delete it again
            _log.warning("a deleted chat stays on disk until the next deletion, or `converge forget`: %s", error)

    def _end_work(self) -> None:
        """Stop the open answers, and wait for their cleanups, which need the journals to undo what was done."""
        turns = self._tasks._forgetting.turns(self._session)
        answers = [turn for turn in turns if turn.is_open and not turn.is_cleanup]
        if answers:  # a deletion that is sure to be refused must not cost the user an answer
            self._check_cleanups()
        for answer in answers:
            stop_task(self._tasks, answer.id, "the user has deleted the chat")
        if any(turn.is_assigned for turn in turns):
            time.sleep(_NOTICE_SEC)  # until then only its sealed journal keeps the worker from beginning another call

        give_up_at = time.monotonic() + _CLEANUP_SEC
        while self._check_cleanups():
            if time.monotonic() >= give_up_at:
                problem = "we are still undoing what this chat had begun; delete it again in a few minutes"
                raise Refusal(problem, HTTPStatus.CONFLICT)
            time.sleep(_PAUSE_SEC)

    def _check_cleanups(self) -> bool:
        """Return whether a cleanup is still open. Raises `Refusal` if one has failed: its retry needs the journal."""
        cleanups = self._tasks._forgetting.unfinished_cleanups(self._session, [self._agent])
        failed = [cleanup for cleanup in cleanups if cleanup.has_failed]
        for cleanup in failed:
            text = "a user cannot delete a chat, as its cleanup %s is %s; run `converge retry` or `forget` on that task"
            _log.warning(text, cleanup.id, cleanup.state)
        if failed:
            raise Refusal(_LEFT_TO_STAFF, HTTPStatus.CONFLICT)
        return bool(cleanups)

    def _begin(self, sent: Sequence[TranscriptEntry | Dropped]) -> None:
        """Write the tombstone for these messages."""
        digests = [digest(message.message_id, message.digest) for message in sent]

        def with_messages(stored: Plain) -> Plain:
            earlier = _decode(stored)
            messages = [*dict.fromkeys([*earlier.messages, *digests])][-_MAX_MESSAGES:]
            return Tombstone(deletions=earlier.deletions + 1, is_erasing=True, messages=messages).model_dump()

        self._list.notes.update(self._note, with_messages)


def read_tombstone(threads: ThreadList, session: str) -> Tombstone:
    """Return what is known of the deletions of the thread that has this `session`. It blocks."""
    return _decode(threads.notes.get(_note_of(session)))


def _note_of(session: str) -> str:
    return f"deleted {session}"


def _as_erased(stored: Plain) -> Plain:
    return stored | {"is_erasing": False} if isinstance(stored, dict) and stored["is_erasing"] else stored


def _decode(stored: Plain) -> Tombstone:
    return Tombstone.model_validate(stored or {})
