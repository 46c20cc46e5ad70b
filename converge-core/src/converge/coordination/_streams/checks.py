"""Reading the records of events and streams for `store check`."""

from typing import Any, TypedDict

from converge.coordination._streams.pages import Page
from converge.core._store.records import check_shape
from converge.core._store.task_layout import is_owned
lazy from converge.core.plain import Plain


class _Event(TypedDict):
    id: str
    value: Any
    at: float


class _EventKey(TypedDict):
    start: int


def check_event_record(key: str, value: Plain) -> None:
    """Raise `ValueError` for an event, or the key of one, that cannot be read."""
    if is_owned(key) and key.count(":") > 2:  # else it only marks that the task has events
        check_shape(_EventKey if ":key:" in key else _Event, value)


def check_page(key: str, value: Plain) -> None:
    """Raise `ValueError` for a page of a stream that cannot be read."""
    if is_owned(key):
        check_shape(Page, value)
