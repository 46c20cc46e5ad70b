"""The error whose text a client may see."""

from http import HTTPStatus
from typing import Final

FAILURE_TEXT: Final = "Sorry, something went wrong."
"""Stands for the reason of a failure, which may hold secrets."""


class Refusal(Exception):
    """A request cannot be served. The text says why, and what to do."""

    def __init__(self, text: str, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> None:
        super().__init__(text)
        self.status = status
