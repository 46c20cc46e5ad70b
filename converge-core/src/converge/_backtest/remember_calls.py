"""Calls of `remember` that the past lacks. Their answers are known in advance, so they end no trial. No I/O.

That holds for `LLMAgent`. In Pydantic AI and the Agents SDK, a new call of `remember` stops the trial.
"""

from typing import Final
lazy from collections.abc import Iterable

from converge.coordination._step_results import RecordedOutcome
lazy from converge._backtest.past import PastCall
lazy from converge.app._workflows.identity.call_identity import Request
lazy from converge.coordination._journal import Entry

_NAME: Final = "remember"


def is_remember(request: Request) -> bool:
    """Return whether `request` stores or deletes a fact, as a tool or as a step."""
    arguments = request.arguments if request.content is None else request.content
    has_its_parameters = isinstance(arguments, dict) and arguments.keys() == {"about", "fact"}
    return (request.kind, request.name) == ("step", _NAME) and has_its_parameters


def find_reworded(request: Request, left_out: Iterable[PastCall]) -> PastCall | None:
    """Return the recorded call that a model now makes in other words: under the same label if there is one."""
    new = request.content
    if not isinstance(new, dict):  # a workflow's own code has made the call
        return None
    alike = []
    for past in left_out:
        old = past.arguments
        is_ended_remember = (past.kind, past.name) == ("step", _NAME) and past.outcome is not None
        if not is_ended_remember or old is None:
            continue
        only_one_deletes = bool(old.get("fact")) != bool(new["fact"])
        if only_one_deletes:
            continue
        if old.get("about") == new["about"]:
            return past
        if new["fact"]:  # to delete another label is to delete another fact
            alike.append(past)
    return alike[0] if alike else None


def usual_outcome(request: Request) -> Entry:
    """Return what a workflow's step, or a tool call of `LLMAgent`, records for a fact that replaces nothing."""
    arguments = request.arguments if request.content is None else request.content
    assert isinstance(arguments, dict)  # see `is_remember`
    answer = "stored" if arguments["fact"] else "deleted"
    if request.content is None:
        return {"result": answer}
    return {"result": RecordedOutcome(status="done", value=answer, error=None)}
