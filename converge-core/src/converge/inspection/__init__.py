"""For commands and dashboards: see what is in a store and why, submit tasks by name, and check records."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from converge.core._task_text import current_user
from converge.inspection._client_tasks import ClientTasks
from converge.inspection._select import Selector, Status
from converge.inspection._submitter import TaskSubmitter
from converge.inspection._summaries import PoolSummary, TaskSummary
from converge.inspection._view import StoreView
from converge.inspection._why import Level, Name, Reason, Time

if TYPE_CHECKING:
    from converge.inspection._record_check import inherit_format, repair_records, unreadable_records

__all__ = [
    "ClientTasks",
    "Level",
    "Name",
    "PoolSummary",
    "Reason",
    "Selector",
    "Status",
    "StoreView",
    "TaskSubmitter",
    "TaskSummary",
    "Time",
    "current_user",
    "inherit_format",
    "repair_records",
    "unreadable_records",
]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import the record checks on first use: they load the class of every record."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}._record_check"), name)
