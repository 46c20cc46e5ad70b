"""The error whose text a client may see."""

import math
from http import HTTPStatus
from typing import Final

FAILURE_TEXT: Final = "Sorry, something went wrong."
"""Stands for the reason of a failure, which may hold secrets."""
_KB: Final = 1_000
_MB: Final = 1_000_000


class Refusal(Exception):
    """A request cannot be served. The text says why, and what to do."""

    def __init__(self, text: str, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> None:
        super().__init__(text)
        self.status = status


class FileRefusal(Refusal):
    """One file of a message is at fault, so a page can keep the others. The text begins with the file's name."""

    def __init__(self, file_name: str, problem: str, status: HTTPStatus) -> None:
        super().__init__(f"“{file_name}” {problem}", status)
        self.file_name = file_name


def size_text(size: int, *, round_up: bool = False) -> str:
    """Return a number of bytes as people read it, such as "5.2 MB".

    Round a size up and its limit down, so that a refusal never shows the same figure for both.
    """
    if size < _KB:
        return f"{size} bytes"
    unit, name = (_KB, "kB") if size < _MB else (_MB, "MB")
    rounded = math.ceil if round_up else math.floor
    tenths = rounded(size * 10 / unit)
    return f"{tenths / 10:g} {name}"
