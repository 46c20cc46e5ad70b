"""Send events to a task and read what it emits, without importing its function."""

from converge.coordination._events import send_event
from converge.coordination._notes import TaskNotes, awaited_events
from converge.coordination._streams import TaskStream

__all__ = ["TaskNotes", "TaskStream", "awaited_events", "send_event"]
