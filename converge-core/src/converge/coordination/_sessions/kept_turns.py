"""Reading the texts and files of the turns that stay after a chat's rewind.

`converge.chat` stores them once, in notes of the session. Each rewind only names those notes, or a click on Again would
store the whole thread. Such a turn has the id of its `task`, and:

- `texts_note`, the name of a note with its `objective` and its `answer`;
- or `files_note`, the name of a note with a list of files, of which the model gets those at `file_places`; or both.

When a later edit drops the turn, it deletes both notes. Only a backtest reads the turn afterwards, from its task: that
has the files as an input, and the texts as an attachment with the name of their note.
"""

from typing import Any, Final

from converge.coordination._attachments import attachment_key
lazy from converge.coordination._sessions.notes import Notes
lazy from converge.coordination._tasks.store import TaskStore
lazy from converge.core.plain import Plain

_TEXTS_NOTE: Final = "texts_note"
_FILES_NOTE: Final = "files_note"


def with_whole_turns(given: Any, notes: Notes, tasks: TaskStore) -> tuple[Plain, list[str]]:  # noqa: ANN401  # as stored
    """Return the input of a replacement with what its notes hold, and the ids of the turns whose notes are gone."""
    if not isinstance(given, dict) or not isinstance(given.get("turns"), list):  # it is no rewind
        return given, []
    names = [turn[field] for turn in given["turns"] for field in (_TEXTS_NOTE, _FILES_NOTE) if field in turn]
    if not names:
        return given, []
    stored: dict[str, Any] = dict(zip(names, notes._get_many(*names), strict=True))

    turns = []
    lost_ids = []
    for turn in given["turns"]:
        texts = _texts_of(turn, stored, tasks) if _TEXTS_NOTE in turn else {}
        files = _files_of(turn, stored, tasks) if _FILES_NOTE in turn else turn.get("files", [])
        if texts is None or files is None:
            lost_ids.append(turn["task"])
        turns.append(turn | (texts or {}) | {"files": files or []})
    return given | {"turns": turns}, lost_ids


def _texts_of(turn: dict[str, Any], stored: dict[str, Any], tasks: TaskStore) -> Any:  # noqa: ANN401  # as stored
    name = turn[_TEXTS_NOTE]
    if stored[name] is not None:
        return stored[name]
    found = tasks.read(turn["task"])
    return None if found is None else tasks.store.get(attachment_key(found[0], name))


def _files_of(turn: dict[str, Any], stored: dict[str, Any], tasks: TaskStore) -> Plain:
    """Return the files of `turn`: from its note among the `stored` ones, or from its task if that note is deleted.

    Return None if the task is gone too.
    """
    if (files := stored[turn[_FILES_NOTE]]) is not None:
        return [{"name": files[index]["name"], "data": files[index]["data"]} for index in turn["file_places"]]
    found = tasks.read(turn["task"])
    return None if found is None else tasks.one_whole(found[0]).inputs.get("files")
