"""Reading a remote agent's vote or bid, by the rules of `answer_validator` in converge-llm, which is not required."""

from __future__ import annotations

import json
import math
import re
from contextlib import suppress
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from converge.app import GiveUp

if TYPE_CHECKING:
    from converge.core.plain import Plain
    from converge.core.task import Task

__all__ = ["answer_in", "is_question"]

_INPUTS: Final = {"vote": {"question", "options"}, "bid": {"item"}}
_MARKS: Final = " \t\r\n\"'`*"
_NUMBER: Final = re.compile(r"-?\d+(\.\d+)?")


def is_question(task: Task) -> bool:
    """Return whether a pool asks for a vote or a bid by `task`."""
    return task.inputs.keys() == _INPUTS.get(task.evaluator) and task.outputs is not None


def answer_in(reply: Plain, task: Task) -> Plain:
    """Return the option, the amount, or None for a pass. Raises `GiveUp` if `reply` has no clear one."""
    answer, fields = reply, reply
    if isinstance(reply, str):
        with suppress(ValueError, RecursionError):
            fields = json.loads(reply.strip().removeprefix("```json").strip("`"))
    if isinstance(fields, dict):
        answer = next((fields[name] for name in (task.evaluator, "answer", "result") if name in fields), reply)
    return _option(answer, task.inputs["options"]) if task.evaluator == "vote" else _amount(answer)


def _option(answer: Plain, options: Any) -> Plain:  # noqa: ANN401  # a list of plain values
    same = [each for each in options if each == answer and isinstance(each, bool) == isinstance(answer, bool)]
    near = [each for each in options if answer is not None and _meaning(each) == _meaning(answer)]
    if not same and len(near) != 1:
        raise GiveUp(f"the remote agent gave no vote: {answer!r:.200} is not one of {options!r:.300}")
    option: Plain = (same or near)[0]
    return option


def _amount(answer: Plain) -> Plain:
    amount: object = _meaning(answer) if isinstance(answer, str) else answer
    if amount in (None, "null", "none", "pass"):
        return None
    if isinstance(amount, Decimal):
        amount = float(amount)
    if isinstance(amount, bool) or not isinstance(amount, int | float) or not 0 <= amount < math.inf:
        raise GiveUp(f"the remote agent gave no bid: {answer!r:.200} is neither a number from 0 up, nor null")
    return amount


def _meaning(value: object) -> str | Decimal:
    """Return `value` without its case, quotes, emphasis and full stop."""
    text = str(value).lstrip(_MARKS).rstrip(_MARKS + ".!").casefold()
    return Decimal(text) if _NUMBER.fullmatch(text) else text
