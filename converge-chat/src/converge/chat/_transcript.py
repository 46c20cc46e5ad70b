"""The stored copy of a thread. It lives as long as the session, which outlasts the tasks of its messages."""

from __future__ import annotations

from dataclasses import asdict
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from pydantic import BaseModel, TypeAdapter

from converge.chat._answer import Answer
from converge.chat._question import File, Question
from converge.chat._refusal import Refusal

if TYPE_CHECKING:
    from collections.abc import Callable

    from converge.coordination.task_io import SessionNotes
    from converge.core.plain import Plain

# Clients send the whole thread with each message, so a full one has to fit into a request, with its files in base64.
MAX_THREAD_BYTES: Final = 4 * 2**20
MAX_THREAD_FILE_BYTES: Final = 16 * 2**20
_MAX_ANSWER_BYTES: Final = 2 * 2**20
_SHORTENED_CHARS: Final = 250_000
_NOTE: Final = "chat"


class Entry(BaseModel):
    """A user's message and its answer, which stays empty until it has ended."""

    message_id: str
    digest: str
    text: str
    file_bytes: int | None
    """None without files. They are in a note of their own, which is written only once."""
    answer: Answer
    is_missed: bool = False
    """Whether a page may lack the end of the answer, so that the next resume has to send it."""


_ENTRIES: Final = TypeAdapter(list[Entry])
_FILES: Final = TypeAdapter(list[File])


class Transcript:
    """The entries of one thread, oldest first. All methods block."""

    def __init__(self, notes: SessionNotes) -> None:
        self._notes = notes

    def read(self) -> list[Entry]:
        """Return all entries."""
        return _decode(self._notes.get(_NOTE))

    def question(self, entry: Entry) -> Question:
        """Return the message of an entry, with its files."""
        stored = None if entry.file_bytes is None else self._notes.get(_files_note(entry))
        return Question(entry.text, _FILES.validate_python(stored or []))

    def append(self, message_id: str, question: Question, answer: Answer) -> None:
        """Add a message, unless another request has just done so."""
        new = Entry(
            message_id=message_id,
            digest=question.digest(),
            text=question.text,
            file_bytes=question.file_bytes if question.files else None,
            answer=answer,
        )

        def appended(stored: Plain) -> Plain:
            entries = _decode(stored)
            if any(entry.message_id == message_id for entry in entries):
                return stored
            return _encode([*entries, new])

        if question.files:
            self._notes.update(_files_note(new), lambda _: [asdict(file) for file in question.files])
        self._notes.update(_NOTE, appended)

    def save(self, answer: Answer, *, is_missed: bool = False) -> None:
        """Keep an answer that has ended. The first copy stays, since a later reader may find its task deleted."""

        def fill(entry: Entry) -> None:
            if entry.answer.is_open:
                entry.answer = _within_limit(answer)
                entry.is_missed |= is_missed

        self._change(answer.id, fill)

    def mark(self, entry: Entry, *, is_missed: bool) -> None:
        """Note whether a page may lack the end of this entry's answer."""

        def set_mark(stored: Entry) -> None:
            stored.is_missed = is_missed

        if entry.is_missed != is_missed:
            self._change(entry.answer.id, set_mark)

    def _change(self, task_id: str, change: Callable[[Entry], None]) -> None:
        def changed(stored: Plain) -> Plain:
            entries = _decode(stored)
            for entry in entries:
                if entry.answer.id == task_id:
                    change(entry)
                    return _encode(entries)
            return stored  # the thread was erased, and must not come back

        self._notes.update(_NOTE, changed)


def check_room(entries: list[Entry], question: Question) -> None:
    """Raise `Refusal` if a thread with these entries cannot take the question."""
    file_bytes = question.file_bytes + sum(entry.file_bytes or 0 for entry in entries)
    if file_bytes > MAX_THREAD_FILE_BYTES:
        problem = f"a thread holds at most {MAX_THREAD_FILE_BYTES} bytes of files; start a new thread"
        raise Refusal(problem, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
    if len(_encode(entries)) > MAX_THREAD_BYTES:
        problem = f"this thread has reached its limit of {MAX_THREAD_BYTES} bytes; start a new thread"
        raise Refusal(problem, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)


def _within_limit(answer: Answer) -> Answer:
    encoded = answer.model_dump_json().encode()
    if len(encoded) <= _MAX_ANSWER_BYTES:
        return answer
    text = "\n\n".join(step.text for step in answer.steps if step.text)
    shortened = Answer(id=answer.id)
    shortened.end(answer.status, f"{text[:_SHORTENED_CHARS]}\n\n(This answer was too large to keep in full.)")
    return shortened


def _files_note(entry: Entry) -> str:
    return f"{_NOTE} files {entry.answer.id}"


def _encode(entries: list[Entry]) -> bytes:
    """Return JSON. As plain data, a model's arguments could be nested too deeply for a note."""
    return _ENTRIES.dump_json(entries, exclude_defaults=True)


def _decode(stored: Plain) -> list[Entry]:
    return _ENTRIES.validate_json(stored) if isinstance(stored, bytes) else []
