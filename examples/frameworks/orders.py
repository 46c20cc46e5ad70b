"""What all three agents know."""

import re

THINKING_SEC = 0.3  # of each scripted reply
_STATES = ("being packed", "on its way", "delivered")


def order_status(number: int) -> str:
    """Look up where an order is."""
    return _STATES[number % len(_STATES)]


def order_number(question: str) -> int:
    """Read a question, as the scripted models do."""
    return int(re.findall(r"\d+", question)[0])
