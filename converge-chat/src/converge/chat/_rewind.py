"""What an agent gets in place of its session's history after a rewind. No I/O.

The texts are as the user has typed them, so the agent's checks see them again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from converge.chat._answer import calls_to_keep
from converge.chat._question import FILES_INPUT

if TYPE_CHECKING:
    from converge.chat._answer import Answer, AnswerCall
    from converge.chat._question import Question


def describe_rewind(kept: list[tuple[Question, Answer]], dropped: list[Answer]) -> dict[str, Any]:
    """Return the turns that stay, and the calls of those that are dropped."""
    return {
        "turns": [_describe_turn(question, answer) for question, answer in kept],
        "dropped_count": len(dropped),
        "dropped_calls": [_describe_call(call) for call in calls_to_keep(dropped)],
    }


def _describe_turn(question: Question, answer: Answer) -> dict[str, Any]:
    calls = [call for call in answer.calls() if not call.is_handoff]
    return {
        "objective": question.objective(),
        "files": question.inputs().get(FILES_INPUT, []),
        "status": answer.status,
        "answer": "" if answer.status == "blocked" else answer.text,
        "calls": [_describe_call(call) for call in calls if not call.is_earlier],
        "dropped_calls": [_describe_call(call) for call in calls if call.is_earlier],
    }


def _describe_call(call: AnswerCall) -> dict[str, Any]:
    """Return a call as a journal would have marked it."""
    status = call.status
    if status == "unfinished":
        status = "waiting" if call.was_never_approved else "running"
    return {"name": call.name, "arguments": call.arguments, "status": status}
