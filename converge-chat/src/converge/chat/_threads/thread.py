"""One conversation of one user. A thread is a session, and a message is a task whose key is the message's id.

Two messages that arrive at the same moment may both run, one after the other.

After a handoff, a retry of the second agent's subtask retries the message's own task instead. A retry by selector skips
all but the last message of each thread, and says so. If `converge forget ID` deletes the task of a message, its tool
calls stay in the transcript and in the model's history.
"""

import logging
import re
import time
from dataclasses import replace
from functools import cached_property
from http import HTTPStatus
from typing import Any, Final, Literal, NotRequired, TypedDict
from urllib.parse import quote

from converge.chat._answers.answer import answer_calls_of, first_id_of
from converge.chat._answers.outcome import Outcome
from converge.chat._answers.page_calls import send_answer
from converge.chat._answers.turn import ApprovalAnswer, ChatTurn, journaled_calls, stop_task, submit
from converge.chat._feedback import find_rated, no_such_answer
from converge.chat._question import FILES_INPUT, MAX_NAME_CHARS, File, KeptFile, Question, digest
from converge.chat._refusal import Refusal
from converge.chat._team import HISTORY_INPUT, Team
from converge.chat._team_history import history_for_team, latest_turns
from converge.chat._threads.deletion import TITLE_WHILE_DELETING, Deletion
from converge.chat._threads.placement import Anchor, SentMessage, count_kept, repeated_entry
from converge.chat._threads.posts import Feedback
from converge.chat._threads.rewind import describe_rewind, refer_to_notes
from converge.chat._threads.shown import ThreadExchange, ThreadView
from converge.chat._threads.thread_list import ThreadList
from converge.chat._threads.timeline import entry_before, in_order, last_told
from converge.chat._threads.transcript import (
    NOT_KEPT,
    Dropped,
    Transcript,
    TranscriptEntry,
    check_room,
    check_room_for_file,
    note_stopping,
    notes_of_thread,
    session_of_thread,
)
lazy from converge.chat._answers.answer import Answer
lazy from converge.chat._answers.page_calls import PageAnswer
lazy from converge.chat._settings import ChatAgent, Settings
lazy from converge.chat._user import ChatUser
lazy from converge.coordination.task_io import SessionNotes
lazy from converge.inspection import Selector, StoreView

_MAX_ID_CHARS: Final = 256
_HOLD_SEC: Final = 10.0  # after which the task of an edit starts, if its web process has died before releasing it
_BUSY: Final = "the previous message is still being answered"
_LINK: Final = re.compile(r"(?!data:).*/files/([0-9a-f]{32})")
_log = logging.getLogger("converge.chat")


class ThreadSummary(TypedDict):
    """An item of `GET /chat`."""

    id: str
    title: str
    updated_at: NotRequired[str]
    unread: NotRequired[int]
    status: NotRequired[Literal["answering", "waiting"]]
    """A thread is "waiting" if its answer needs the user."""


class Thread:
    """The thread that `user` calls `thread_id`. All methods block, and raise `Refusal` for what a client may not do.

    `root` is the path at which the chat is mounted, for the links to files.
    """

    def __init__(self, settings: Settings, user: ChatUser, thread_id: str, root: str = "") -> None:
        _check_id(thread_id, "thread")
        if "/" in thread_id:
            raise Refusal("the id of the thread has a slash, so no route could name it; use a UUID")
        self._settings = settings
        self._user = user
        self._id = thread_id
        self._session = session_of_thread(settings.agent.name, user.id, thread_id)
        self._files_url = f"{quote(root)}/chat/{quote(thread_id, safe='')}/files"

    def say(self, message: SentMessage) -> ChatTurn:
        """Return the turn of a message, which begins unless the thread has that message already.

        A message that goes before the end of the thread is an edit: it replaces the entries from its position on.
        """
        _check_id(message.id, "message")
        message = self._with_kept_files(message)
        while True:
            entries, open_turns = self._refresh()
            message = self._with_anchor_at_entry(message, entries)
            # The tombstone records the deletions of this thread.
            tombstone = self._deletion.tombstone()  # after the entries, so it knows if a deletion has taken them
            tombstone.check(message)
            dropped = self._transcript.dropped
            if (repeated := repeated_entry(message, entries, dropped)) is not None:
                return self._turn_of(repeated, open_turns)
            position = count_kept(message, entries, dropped, rewind=self._settings.rewind)
            kept = entries[:position]
            replaced = entries[position:]
            self._check_message(message.question, kept, replaced)
            if not open_turns:
                break
            # This stops the open turns or refuses the message. The next pass of the loop reads what they have done.
            self._make_way(open_turns, message, is_edit=bool(replaced))
        key = self._task_key(message, replaced, dropped)
        if tombstone.deletions:  # a deleted message may have had this id, and its calls their keys from that task
            key = digest(key, tombstone.deletions)
        turn = self._begin_turn(message, kept, replaced, key)
        if not replaced:
            return turn
        if self._deletion.tombstone().deletions > tombstone.deletions:  # the task has stored deleted messages again
            self._deletion.run(self._transcript)
            raise Refusal("this chat has been deleted; start a new chat", HTTPStatus.CONFLICT)
        return self._release_edit(message, kept, turn)

    def decide(self, decisions: list[ApprovalAnswer]) -> ChatTurn:
        """Store the user's decisions, and return the turn that has asked for them, as it was before."""
        entries, open_turns = self._refresh()
        for entry in reversed(entries):
            if entry.answer.step_of(decisions[0].approval_id) is None:
                continue
            turn = self._turn_of(entry, open_turns)
            if all(turn.may_decide(decision.approval_id) for decision in decisions):
                for decision in decisions:
                    turn.decide(decision)
                self._list.touch()  # her other tabs still offer the buttons
                return turn
        # One text for all cases, so that a client learns nothing about the requests of others.
        raise Refusal("this thread has no such approval for you to answer; reload the thread", HTTPStatus.CONFLICT)

    def answer_calls(self, answers: dict[str, PageAnswer]) -> ChatTurn | None:
        """Store a page's answers, by the id of each call. Return the latest turn that has asked for one, if any has.

        Clients also send back the results of the server's tools. Those are never read.
        """
        entries, open_turns = self._refresh()
        for entry in reversed(entries):
            calls = [call for call in entry.answer.calls() if call.page is not None and call.id in answers]
            for call in calls:
                if call.page is not None and call.status == "open":
                    send_answer(self._settings.app.tasks, call.page, answers[call.id], self._settings.max_text_bytes)
            if calls:
                return self._turn_of(entry, open_turns)
        return None

    def has_message(self, message: SentMessage) -> bool:
        """Return whether the user has sent this message before, even if a rewind has dropped it since."""
        sent: list[TranscriptEntry | Dropped] = [*self._transcript.read()]
        if message.anchor is None:  # a client that says where the message goes may want a dropped one back
            sent += self._transcript.dropped
        message = self._with_kept_files(message)
        digests = [earlier.digest for earlier in sent if earlier.message_id == message.id]
        if not self._settings.rewind:  # without edits, the id alone decides
            return bool(digests)
        return message.question.digest() in digests

    def message_before(self, message_id: str) -> SentMessage:
        """Return the user's message that the answer or the post `message_id` follows."""
        entries = self._transcript.read()
        try:
            entry = entry_before(message_id, in_order(entries, self._transcript.posts.latest))
        except KeyError:  # the request may be a duplicate, whose first copy has replaced that answer
            asked_ids = [old.message_id for old in self._transcript.dropped if old.task_id == first_id_of(message_id)]
            entry = next((entry for entry in entries if entry.message_id in asked_ids), None)
        if entry is None:
            raise Refusal("there is no answer to regenerate; send a message, or reload the thread", HTTPStatus.CONFLICT)
        return SentMessage(entry.message_id, self._transcript.question(entry))

    def summary(self) -> ThreadSummary | None:
        """Return the thread's item in the user's list, or None if the thread is empty or erased."""
        title = self._transcript.title()
        open_turns: list[ChatTurn] = []
        if self._transcript.has_open_answer:
            _, open_turns = self._refresh()
            title = self._transcript.title()  # a check may have blocked the first message
        if title is None and self._deletion.tombstone().is_erasing:  # its user has to be able to delete it again
            title = TITLE_WHILE_DELETING
        if title is None:
            return None
        posts = self._transcript.posts.latest
        summary = ThreadSummary(id=self._id, title=title)
        if unread := len(posts.messages(after=posts.read)):
            summary["unread"] = unread
        if any(map(_waits_for_client, open_turns)):
            summary["status"] = "waiting"
        elif open_turns and not open_turns[0].waits_for_staff():
            summary["status"] = "answering"
        return summary

    def rename(self, title: str) -> None:
        """Set the title."""
        self._transcript.read()
        if not self._transcript.rename(title):
            raise Refusal("there is no such chat; reload the list", HTTPStatus.NOT_FOUND)
        self._list.touch()

    def rate(self, message_id: str, rating: Literal["up", "down"] | None, comment: str | None) -> None:
        """Replace the user's rating of an answer, or take it back with None."""
        entries, _ = self._refresh()
        task_id = find_rated(message_id, entries, self._transcript)
        feedback = None if rating is None else Feedback(rating=rating, comment=comment, at=time.time())
        agent = self._settings.agent
        tenant = self._user.grant.get("tenant", agent._tenant)
        if not self._transcript.ensure_posts():
            raise no_such_answer()
        if not self._transcript.posts.rate(task_id, feedback, agent=agent.name, tenant=tenant):
            raise no_such_answer()

    def file_at(self, url: str, name: str | None, where: str) -> File | KeptFile:
        """Return the file in a data URL of a message, or the one of this thread to which that URL links."""
        link = _LINK.fullmatch(url)
        if link is None:
            return File.from_url(url, name, where)
        if (file := self._find_file(link[1])) is None:
            raise Refusal(f"{where}: this chat has no such file; attach it again")
        # Two files with the same content have the same link.
        return file.model_copy(update={"name": name[:MAX_NAME_CHARS]}) if name else file

    def download(self, file_digest: str) -> File:
        """Return the file to which a link leads."""
        file = self._find_file(file_digest)
        content = None if file is None else self._transcript.posts.content(file.digest)
        if file is None or content is None:
            raise Refusal("this chat has no such file", HTTPStatus.NOT_FOUND)
        return File(file.name, file.media_type, content)

    def history(self, *, names_only: bool = False) -> list[ThreadExchange]:
        """Return all messages. If the last answer is open, the next `resume` returns it, even if it has ended then."""
        entries, _ = self._refresh()
        if entries:
            self._transcript.set_missed(entries[-1], is_missed=entries[-1].answer.is_open)
        return self._exchanges(entries, names_only=names_only)

    def snapshot(self) -> tuple[list[ThreadExchange], ChatTurn | None]:
        """Return all messages together with the open turn, if there is one."""
        entries, open_turns = self._refresh()
        return self._exchanges(entries), next(iter(open_turns), None)

    def resume(self) -> ChatTurn | None:
        """Return the open turn, or the last one if a page may have missed its end."""
        entries, open_turns = self._refresh()
        if not entries:
            return None
        last = entries[-1]
        self._transcript.set_missed(last, is_missed=False)
        if open_turns:
            return open_turns[0]
        if last.is_missed and last.answer.status != "stopped":
            return self._turn_of(last, open_turns)
        return None

    def stop(self) -> None:
        """Cancel the open tasks of the session, also one that the transcript lacks."""
        tasks = self._settings.app.tasks
        for task in StoreView(tasks.store).select(Selector(session=self._session)):
            if task.is_open and not task.is_cleanup:  # a cleanup may be a refund that the user is owed
                stop_task(tasks, task.id, "stopped by the user")
        self._refresh()

    def delete(self) -> None:
        """Stop the open answer and erase the thread, unless it waits for the staff. It can be repeated."""
        _, open_turns = self._refresh()
        if any(turn.waits_for_staff() for turn in open_turns):
            problem = "this chat cannot be deleted while it waits for our staff; wait for their answer, or stop it"
            raise Refusal(problem, HTTPStatus.CONFLICT)
        self._deletion.run(self._transcript)

    @cached_property
    def _notes(self) -> SessionNotes:
        """Made on first use, since `app.tasks` may have to open the store."""
        return notes_of_thread(self._settings.app.tasks, self._settings.agent.name, self._user.id, self._id)

    @cached_property
    def _list(self) -> ThreadList:
        return ThreadList(self._settings.app.tasks, self._settings.agent.name, self._user.id)

    @cached_property
    def _transcript(self) -> Transcript:
        return Transcript(self._notes)

    @cached_property
    def _deletion(self) -> Deletion:
        return Deletion(self._settings, self._user, self._id, self._session)

    def _save(self, answer: Answer) -> None:
        self._store_answer(answer, is_missed=False)
        ThreadView(self._transcript, self._files_url).add_parts(answer)

    def _store_answer(self, answer: Answer, *, is_missed: bool) -> None:
        self._transcript.save(answer, is_missed=is_missed)
        if answer.has_blocked_question:
            self._settings.app.tasks._forgetting.forget_request(answer.id, [FILES_INPUT])
        self._transcript.posts.read()  # its tools may have added files and cards

    def _with_kept_files(self, message: SentMessage) -> SentMessage:
        limit = self._settings.max_text_bytes
        question = message.question.in_thread(max_text_bytes=limit, takes_images=self._settings.takes_images)
        return replace(message, question=question)

    def _with_anchor_at_entry(self, message: SentMessage, entries: list[TranscriptEntry]) -> SentMessage:
        """If `message` says that it follows a post, return it as following the entry before that post."""
        anchor_id = None if message.anchor is None else message.anchor.message_id
        if anchor_id is None or not anchor_id.startswith("post-"):
            return message
        try:
            entry = entry_before(anchor_id, in_order(entries, self._transcript.posts.latest))
        except KeyError:
            return message
        return replace(message, anchor=Anchor(None if entry is None else entry.message_id))

    def _find_file(self, file_digest: str) -> KeptFile | None:
        for file in reversed(self._transcript.files(self._transcript.read(), only_kept=True)):
            if isinstance(file, KeptFile) and file.digest == file_digest:
                return file
        return None

    def _check_message(self, question: Question, kept: list[TranscriptEntry], replaced: list[TranscriptEntry]) -> None:
        """Refuse a message that is invalid or too large, or an edit whose agent cannot go back to the `kept` ones."""
        if question.text == NOT_KEPT:  # as from Again, after a reload
            raise Refusal("that message was blocked, and not kept; write a new one", HTTPStatus.CONFLICT)
        question.check(max_text_bytes=self._settings.max_text_bytes, max_file_bytes=self._settings.max_file_bytes)
        check_room(kept, replaced, question)
        if question.kept:  # the files that the thread stores, because its model cannot read them
            check_room_for_file(kept, [*self._transcript.posts.latest.files(), *question.kept])
        agent = self._settings.agent
        if not replaced or isinstance(agent, Team):  # a team gets its history anew with each message
            return
        if (obstacle := agent._obstacle_to_rewind()) is not None:
            _log.warning("an edit or a regeneration is refused: %s", obstacle)  # its text may name a host
            problem = "a message cannot be edited, nor an answer regenerated, in this chat now; send a new message"
            raise Refusal(problem, HTTPStatus.CONFLICT)
        if self._notes._plan_rewind(_first_ids(kept)).loses_fields:
            problem = "this chat cannot go back so far without losing what it has stored; send a new message"
            raise Refusal(problem, HTTPStatus.CONFLICT)

    def _make_way(self, open_turns: list[ChatTurn], message: SentMessage, *, is_edit: bool) -> None:
        """Stop the open turns for a new message, or refuse that message."""
        for turn in open_turns:
            if turn.waits_for_staff():
                problem = f"{_BUSY}: it waits for our staff; wait for that answer, or stop it"
                raise Refusal(problem, HTTPStatus.CONFLICT)
            if self._settings.if_busy == "refuse" and not _waits_for_client(turn):
                raise Refusal(f"{_BUSY}; wait for that answer, or stop it", HTTPStatus.CONFLICT)
        for turn in open_turns:
            if not is_edit:  # after an edit, the model is not told of the page's calls
                turn.record_last_answers(message.answers)
            instead = " in place of an approval" if turn.waiting_for_user() else ""
            turn.stop(f"the user has sent a new message{instead}")

    def _task_key(self, message: SentMessage, replaced: list[TranscriptEntry], dropped: list[Dropped]) -> str:
        """Return a key that all duplicates of a request share, but no task that the thread has had."""
        if replaced:  # of two edits at the same moment, only one is stored
            return digest(self._session, None, replaced[0].answer.first_id)
        earlier_tasks = [old.task_id for old in dropped if old.message_id == message.id]
        return digest(self._session, message.id, *earlier_tasks[-1:])

    def _begin_turn(
        self, message: SentMessage, kept: list[TranscriptEntry], replaced: list[TranscriptEntry], key: str
    ) -> ChatTurn:
        """Store the message with its task. The task of an edit is held until `_release_edit`."""
        settings = self._settings.with_page_tools(message.tools)
        agent = self._with_history(settings.agent._in_thread(self._id), kept, replaced)
        settings = replace(settings, agent=agent.options(delay=_HOLD_SEC) if replaced else agent)
        # The model is told of the posts that its history lacks. An edit takes all of them out of that history, and a
        # team's workflow finds them in its own.
        last_known_post = 0 if replaced else last_told(kept)
        posts = [] if settings.has_team else self._transcript.posts.latest.for_model(last_known_post)

        def submit_task() -> str:
            return submit(settings, self._user, message.question, posts, session=self._session, key=key).id

        listing = self._list.move_to_front(self._id)
        answer = self._transcript.add(message.id, message.question, replaced, submit_task, listing)
        self._list.shorten()
        if replaced:
            self._transcript.release_texts(replaced, settings.app.tasks)
        return ChatTurn(self._settings, self._user, answer, self._save, on_blocked=self._refresh)

    def _with_history(
        self, agent: ChatAgent | Team, kept: list[TranscriptEntry], replaced: list[TranscriptEntry]
    ) -> ChatAgent | Team:
        """Return `agent` with the history for the next message. An agent has its own, unless an edit replaces that."""
        if not isinstance(agent, Team):
            return agent._rewinding(self._rewind_for(kept, replaced)) if replaced else agent
        if not agent.takes(HISTORY_INPUT):
            return agent
        latest_first = latest_turns(self._transcript, kept)
        return agent.options(history=history_for_team(latest_first, [entry.answer for entry in replaced]))

    def _rewind_for(self, kept: list[TranscriptEntry], replaced: list[TranscriptEntry]) -> dict[str, Any]:
        """Return the rewind for the task of an edit, and store the notes that it names."""
        turns = [(self._transcript.question(entry), entry.answer) for entry in kept]
        rewind = describe_rewind(turns, [entry.answer for entry in replaced])
        plan = self._notes._plan_rewind(_first_ids(kept))
        if plan.point is not None:
            rewind["point"] = plan.point
        self._transcript.keep_texts(refer_to_notes(rewind, turns))
        return rewind

    def _release_edit(self, message: SentMessage, kept: list[TranscriptEntry], turn: ChatTurn) -> ChatTurn:
        """Start the turn of an edit, and return it. If another message has come at the same moment, replace both first.

        The history that the edit gives its model would lack that message, and so the calls that are made for it.
        """
        while True:
            kept_ids = _first_ids(kept)
            stored_ids = _first_ids(self._transcript.read())
            if stored_ids == [*kept_ids, turn.answer.id]:
                self._settings.app.tasks._end_delay(turn.answer.id)
                return turn
            if turn.answer.id not in stored_ids:  # another edit has stopped and replaced it
                return turn

            # Another message has come in between. Stop all turns, and store the edit again in place of both.
            _, open_turns = self._refresh()
            for open_turn in reversed(open_turns):  # the last first, or it would begin
                open_turn.stop("the user has edited an earlier message")
            entries, open_turns = self._refresh()
            own_answers = [entry.answer for entry in entries if entry.answer.first_id == turn.answer.id]
            has_acted = any(not call.is_earlier for answer in own_answers for call in answer.calls())
            if has_acted:  # it has started by itself after `_HOLD_SEC`, and a new task would repeat the calls
                return turn
            if own_answers and not open_turns:
                is_kept = [first_id in kept_ids for first_id in _first_ids(entries)]
                position = is_kept.index(False)
                kept = entries[:position]
                replaced = entries[position:]
                turn = self._begin_turn(message, kept, replaced, self._task_key(message, replaced, []))

    def _refresh(self) -> tuple[list[TranscriptEntry], list[ChatTurn]]:
        """Return the entries, with all that their tasks have stored, and the open turns. Only a race opens two."""
        while True:
            entries = self._transcript.read()
            open_turns = [turn for turn in map(self._catch_up, entries) if turn is not None]
            if not self._reopen_retried(entries):
                return entries, open_turns

    def _catch_up(self, entry: TranscriptEntry) -> ChatTurn | None:
        """Bring the answer of an entry up to date, and return its turn if that is open."""
        if entry.answer.is_open:
            before_catch_up = entry.answer.model_copy(deep=True)
            turn = ChatTurn(self._settings, self._user, entry.answer, self._save, on_blocked=self._refresh)
            turn.catch_up()
            if turn.answer.is_open:
                return turn
            # Retention has deleted the task, and may have left a note of its outcome and its tool calls.
            if entry.answer.status == "expired" and (note := self._transcript.unread().get(entry.answer.first_id)):
                entry.answer = before_catch_up
                entry.answer.add_journaled(answer_calls_of(note.calls))
                outcome = note.outcome if note.task == entry.answer.id else None  # else it is that of a retry
                (outcome or Outcome()).end(entry.answer)
            self._store_answer(entry.answer, is_missed=True)  # no response has followed it to its end
            if entry.answer.has_blocked_question:
                entry.forget_question()
            entry.is_missed = True
            note_stopping(entry)
        if entry.stopping:  # its stopped tasks, whose workers may still have begun a call
            self._add_late_calls(entry)
        entry.answer.filter_results(self._settings.shows_result_of)  # more may have been allowed when it was saved
        return None

    def _add_late_calls(self, entry: TranscriptEntry) -> None:
        """Add to the ended answer of `entry` the tool calls that began after its task was stopped or had failed.

        A worker notices the end of its task with a delay, and may begin a call meanwhile. So `entry.stopping` lists
        such tasks for a while, each with a Unix time, and their journals are read again until that time.
        """
        # The tasks whose time is over are read once more, and then leave `entry.stopping`.
        stopped_ids = [task_id for task_id, until in entry.stopping.items() if until < time.time()]
        calls = []
        for task_id in entry.stopping:
            journaled = journaled_calls(self._settings.app.tasks, task_id)
            # Any other task belongs to an answer that an edit has replaced, so its calls are shown as earlier ones.
            calls += journaled if task_id == entry.answer.id else [call.as_earlier(task_id) for call in journaled]
        # None of these tasks has completed, so a finished step that has a compensation is shown as undone.
        for call in calls:
            call.note_failed_workflow()
        self._transcript.add_late_calls(entry, calls, stopped_ids)

    def _reopen_retried(self, entries: list[TranscriptEntry]) -> bool:
        """Follow the retries that the staff have submitted, and return whether there were any."""
        tasks = self._settings.app.tasks
        failed_ids = [entry.answer.id for entry in entries if entry.answer.status not in ("open", "done")]
        if not failed_ids:
            return False
        retries = tasks._tasks.next_retries(failed_ids)
        for task_id, retry_id in retries.items():
            retry = tasks.get_task(retry_id)
            self._transcript.reopen(task_id, retry_id, resumes=retry is not None and retry.shares_journal)
        if retries:
            return True

        # Retention may have deleted a retry already. Its note then names a later task than the entry knows.
        notes = self._transcript.unread()
        has_reopened = False
        for task_id in failed_ids:
            note = notes.get(first_id_of(task_id))
            if note is not None and note.task != task_id:
                self._transcript.reopen(task_id, note.task, resumes=note.resumes)
                has_reopened = True
        return has_reopened

    def _turn_of(self, entry: TranscriptEntry, open_turns: list[ChatTurn]) -> ChatTurn:
        for turn in open_turns:
            if turn.answer is entry.answer:
                return turn
        ThreadView(self._transcript, self._files_url).add_parts(entry.answer)
        return ChatTurn(self._settings, self._user, entry.answer)

    def _exchanges(self, entries: list[TranscriptEntry], *, names_only: bool = False) -> list[ThreadExchange]:
        """Return all messages for a client, which has thereby read the posts."""
        exchanges = ThreadView(self._transcript, self._files_url, names_only=names_only).exchanges(entries)
        self._transcript.posts.mark_read()
        return exchanges


def _waits_for_client(turn: ChatTurn) -> bool:
    """Return whether `turn` waits for the user's approval, or for a tool that her page runs."""
    return bool(turn.waiting_for_user() or turn.waiting_for_page())


def _first_ids(entries: list[TranscriptEntry]) -> list[str]:
    """Return the id of each entry's first task, which still identifies the entry after a retry."""
    return [entry.answer.first_id for entry in entries]


def _check_id(given: str, what: str) -> None:
    if not 0 < len(given) <= _MAX_ID_CHARS:
        raise Refusal(f"the id of the {what} has {len(given)} characters; give it 1 to {_MAX_ID_CHARS}")
