"""Send events to a task and read what it emits, without importing its function."""

from converge._features.streams.events import send_event
from converge._features.streams.notes import TaskNotes, awaited_events
from converge._features.streams.reader import TaskStream

__all__ = ["TaskNotes", "TaskStream", "awaited_events", "send_event"]
