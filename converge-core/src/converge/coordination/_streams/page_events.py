"""The names of the events by which the page of a chat answers the calls of its tools."""

import re
from typing import Final

_NAME: Final = re.compile(r"(.+) \(call \S+, on the page\)")


def page_event(tool: str, key: str) -> str:
    """Return the name of the event for the call of `tool` that has this `key` in its task."""
    return f"{tool:.128} (call {key}, on the page)"


def page_tool_in(event: str) -> str | None:
    """Return the tool whose call an event of this name answers, if it answers one."""
    found = _NAME.fullmatch(event)
    return None if found is None else found[1]
