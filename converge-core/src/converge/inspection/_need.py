"""`Need`: one thing that needs a person."""

import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlencode

_NOT_IN_A_NAME: Final = re.compile(r"[^\w ,./-]")
_MAX_NAME_LENGTH: Final = 80


@dataclass(frozen=True, kw_only=True)
class Need:
    """Something that needs a person. Many tasks with one cause are one need.

    All of it may be sent to a chat, so it holds no error message, argument or other data of a customer.
    """

    kind: str
    """Such as "approval", "failed" or "stuck"."""
    id: str
    """Tells it from the other needs of its kind, and stays the same while it is open."""
    text: str
    """One sentence."""
    link: str = "#/now"
    """Its page in the dashboard. In a notice that is a whole URL, or empty without `[alerts] dashboard`."""
    count: int = 1
    since: float | None = None
    """The Unix time at which it arose, if that is known. For failures and payments, that of the latest."""
    task_ids: tuple[str, ...] = ()
    """The latest task of each of the `StoreView.groups` that it is about, or holds up."""
    is_open: bool = True
    """False in the notice that it is resolved."""
    notice_id: str | None = None
    """Set in a notice. One that is sent again, as after a crash, has the same."""


def safe_name(name: object) -> str:
    """Return a name without markup. A caller or a model may have made it up."""
    return _NOT_IN_A_NAME.sub("?", str(name)[:_MAX_NAME_LENGTH])


def page(name: str, /, **query: str) -> str:
    """Return the link of a page in the dashboard."""
    return f"#/{name}?{urlencode(query)}" if query else f"#/{name}"
