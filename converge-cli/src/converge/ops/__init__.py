"""What the person on call does, for programs: act on all tasks that match, pause and limit, and read who did what."""

from converge.ops._audit import AuditEntry, read_audit
from converge.ops._operator import ActionReport, Operator, Preview
from converge.ops._text import parse_duration, parse_selector, selector_text

__all__ = [
    "ActionReport",
    "AuditEntry",
    "Operator",
    "Preview",
    "parse_duration",
    "parse_selector",
    "read_audit",
    "selector_text",
]
