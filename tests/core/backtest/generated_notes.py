"""How a generated program tells its test what it has done, and learns of the changes that the test has planted."""

import functools
import json
import os
from pathlib import Path

FOLDER_VARIABLE = "GENERATED_FOLDER"
CHANGES_VARIABLE = "GENERATED_CHANGES"
CHANGES = ["other argument", "dropped", "added", "swapped"]


def note(kind, value):
    with Path(os.environ[FOLDER_VARIABLE], f"{kind}.jsonl").open("a") as lines:
        lines.write(json.dumps(value) + "\n")


def take_notes(folder, kind):
    """Return the notes of a kind since the last call."""
    file = folder / f"{kind}.jsonl"
    lines = file.read_text().splitlines() if file.exists() else []
    file.unlink(missing_ok=True)
    return [*map(json.loads, lines)]


def is_new_program():
    return CHANGES_VARIABLE in os.environ


def amounts_to_pay(label):
    """Return the arguments of the calls at the one place where a change can be planted."""
    note("reached", label)
    change = _read_changes(os.environ[CHANGES_VARIABLE]).get(label) if is_new_program() else None
    return {None: [1, 2], "other argument": [3, 2], "dropped": [2], "added": [3, 1, 2], "swapped": [2, 1]}[change]


@functools.cache
def _read_changes(file):
    return json.loads(Path(file).read_text())
