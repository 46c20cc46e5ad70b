"""Reading a model's vote or bid. A near miss has one meaning, so it is not worth another call."""

import json
import math
import re
from collections.abc import Mapping
from decimal import Decimal
from functools import partial
from typing import Any, Final
lazy from collections.abc import Callable

lazy from converge.core.plain import Plain
lazy from converge.core.task import Task

_INPUTS: Final = {"vote": {"question", "options"}, "bid": {"item"}}
_PADDING: Final = " \t\r\n\"'`*"
_NUMBER: Final = re.compile(r"-?\d+(\.\d+)?")


def answer_validator(task: Task) -> Callable[[object], Plain] | None:
    """Return the check of answers, if a pool asks for a vote or a bid by `task`, or else None.

    It returns the option, the amount, or None for a pass, and raises `ValueError` if there is no clear one. It accepts
    near misses: `"No."`, a number or null as text, and a mapping with a key `vote` or `bid`, `answer` or `result`.
    """
    if task.inputs.keys() != _INPUTS.get(task.evaluator) or task.outputs is None:
        return None
    read = partial(_match_option, task.inputs["options"]) if task.evaluator == "vote" else _parse_amount
    return lambda answer: read(_unwrap_answer(answer, task.evaluator))


def _unwrap_answer(answer: object, kind: str) -> object:
    if isinstance(answer, str) and (text := answer.strip().removeprefix("```json").strip("`\r\n ")).startswith("{"):
        try:
            fields = json.loads(text)
        except ValueError, RecursionError:
            return answer
    else:
        fields = answer
    if isinstance(fields, Mapping):
        answer = next((fields[name] for name in (kind, "answer", "result") if name in fields), answer)
    return float(answer) if isinstance(answer, Decimal) else answer


def _match_option(options: Any, answer: object) -> Plain:  # noqa: ANN401  # a list of plain values
    same = [each for each in options if each == answer and isinstance(each, bool) == isinstance(answer, bool)]
    near = [each for each in options if answer is not None and _normalize(each) == _normalize(answer)]
    if not same and len(near) != 1:
        raise ValueError(f"{answer!r:.200} is not one of {options!r:.300}")
    option: Plain = (same or near)[0]
    return option


def _parse_amount(answer: object) -> Plain:
    amount = _normalize(answer) if isinstance(answer, str) else answer
    if amount in (None, "null", "none", "pass"):
        return None
    if isinstance(amount, Decimal):
        amount = float(amount)
    if isinstance(amount, bool) or not isinstance(amount, int | float) or not 0 <= amount < math.inf:
        raise ValueError(f"{answer!r:.200} is neither a number from 0 up, nor null")
    return amount


def _normalize(value: object) -> str | Decimal:
    """Return `value` without its case, quotes, emphasis and full stop."""
    text = str(value).lstrip(_PADDING).rstrip(_PADDING + ".!").casefold()
    return Decimal(text) if _NUMBER.fullmatch(text) else text
