"""How a report words a call. No I/O."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from converge.core._exact_form import plain_inputs

if TYPE_CHECKING:
    from converge.core._hidden import HiddenValues
    from converge.core.plain import Plain
    from converge.core.task import Task

VERBS: Final = {"step": "call", "task": "submit", "approval": "ask for approval of", "event": "wait for the event"}
"""By the kind of a call."""
_MAX_VALUE_CHARS: Final = 200


def describe_call(name: str, arguments: Plain, hidden: HiddenValues) -> str:
    """Return a text such as `refund(order=4)`, or only the name if the arguments have no names."""
    if not isinstance(arguments, dict):
        return name
    shown = hidden.redact_inputs(plain_inputs(arguments))
    listed = ", ".join(f"{parameter}={_short_repr(value)}" for parameter, value in shown.items())
    return f"{name}({listed})"


def describe_subtask(task: Task, hidden: HiddenValues) -> str:
    """Like `describe_call`. What an agent is asked comes first."""
    name = task.required_capabilities[0]
    request = {} if task.objective == name else {"request": task.objective}
    return describe_call(name, request | task.inputs, hidden)


def _short_repr(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _MAX_VALUE_CHARS else f"{text[: _MAX_VALUE_CHARS - 1]}…"
