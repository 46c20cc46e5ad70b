"""The attachments of a history. They are stored in a note, each list under a digest of its exchange. No I/O."""

import hashlib
import logging
import re
from collections import defaultdict
from typing import Any, Final

from converge.extensions.llm.chat import Attachment
lazy from converge.extensions.llm._history.exchanges import Exchange

FILES_NOTE: Final = "$files"
MAX_FILES_BYTES: Final = 20 * 2**20  # as base64, that is about all that vendors take in a request
_REFERENCE: Final = "(attachment "  # in the text of each request that has had a file
_NUMBERED_REFERENCE: Final = re.compile(r"\(attachment (\d{1,9}): [\w/]+\)")
_log = logging.getLogger(__name__)


def with_latest_files(history: list[Exchange], max_bytes: int, advice: str = "raise memory.files") -> list[Exchange]:
    """Return `history` with the latest files that fit. A text numbers its files, so they stay or go together."""
    kept = [*history]
    bytes_left = max_bytes
    for index in reversed(range(len(kept))):
        files = kept[index].files
        size = sum(len(file.data) for file in files) if files else 0
        if size <= bytes_left:
            bytes_left -= size
            continue
        kept[index] = kept[index]._replace(files=())
        kinds = ", ".join(file.media_type for file in files)
        text = "later turns will not see the attachments of a message (%s; %d bytes); the limit is %d bytes, so %s"
        _log.warning(text, kinds, size, max_bytes, advice)
    return kept


def notice_of_lost_files(exchange: Exchange) -> str:
    """Return what follows the question of `exchange` in a prompt: the files that it names and no longer has, or ""."""
    if _REFERENCE not in exchange.question:
        return ""
    numbers = {int(number) for number in _NUMBERED_REFERENCE.findall(exchange.question)}
    lost = [f"attachment {number}" for number in sorted(numbers) if number > len(exchange.files)]
    return f"\n\n(Now left out: {', '.join(lost)}. Do not guess the content.)" if lost else ""


def with_notices(history: list[Exchange]) -> list[Exchange]:
    """Return `history` as a prompt shows it, with each `notice_of_lost_files`."""
    shown = [*history]
    for index, exchange in enumerate(history):
        if notice := notice_of_lost_files(exchange):
            shown[index] = exchange._replace(question=exchange.question + notice)
    return shown


def note_of(history: list[Exchange]) -> list[Any]:
    """Return the note for `history`. An exchange that has lost its files is listed, so it takes no equal one's."""
    note = []
    for exchange in history:
        if exchange.files or _REFERENCE in exchange.question:
            files = plain_files(exchange.files)
            note.append([_digest(exchange), files])
    return note


def with_noted_files(history: list[Exchange], note: list[Any]) -> list[Exchange]:
    """Return `history` with the files in `note`."""
    by_digest: defaultdict[str, list[tuple[Attachment, ...]]] = defaultdict(list)
    for digest, files in note:
        by_digest[digest].append(files_from_plain(files))
    restored = [*history]
    for index in reversed(range(len(restored))):  # from the end, since equal exchanges at the start may be gone
        if found := by_digest.get(_digest(restored[index])):
            restored[index] = restored[index]._replace(files=found.pop())
    return restored


def plain_files(files: tuple[Attachment, ...]) -> list[Any]:
    """Return `files` as they are stored."""
    return [[file.data, file.media_type] for file in files]


def files_from_plain(files: list[Any]) -> tuple[Attachment, ...]:
    """Return the attachments that `plain_files` has stored."""
    return tuple(Attachment(data, media_type) for data, media_type in files)


def _digest(exchange: Exchange) -> str:
    return hashlib.sha256(f"{exchange.question}\0{exchange.answer}".encode()).hexdigest()
