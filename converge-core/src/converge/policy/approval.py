"""Which decisions need the approval of a person."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from attrs import Attribute, field, frozen

from converge.core.decisions import InvokeTool
from converge.policy.errors import PolicyOptionError

if TYPE_CHECKING:
    from converge.core.decisions import Decision

__all__ = ["DEFAULT_TIMEOUT_SEC", "ApprovalPolicy"]

DEFAULT_TIMEOUT_SEC = 86_400.0
"""How long a decision waits by default: a day."""


def _names(value: object) -> frozenset[str]:
    if isinstance(value, str | bytes) or not isinstance(value, Iterable):
        raise PolicyOptionError("ApprovalPolicy", "needed_for", f"is {value!r}; give a list of decision names")
    names = list(value)
    for name in names:
        if not isinstance(name, str) or not name or name.endswith(":"):
            raise PolicyOptionError(
                "ApprovalPolicy",
                "needed_for",
                f'contains {name!r}; write "SubmitTask" or "InvokeTool:NAME"',
            )
        kind, colon, _ = name.partition(":")
        if colon and kind != InvokeTool.__name__:
            raise PolicyOptionError(
                "ApprovalPolicy", "needed_for", f'contains {name!r}; only "InvokeTool" can have a name after a colon'
            )
    return frozenset(names)


def _check_timeout(policy: object, attribute: Attribute[float], value: object) -> None:
    if not isinstance(value, int | float) or isinstance(value, bool) or not 0 < value < float("inf"):
        raise PolicyOptionError(
            "ApprovalPolicy", "timeout_sec", f"is {value!r}; it must be a finite number of seconds above 0"
        )


@frozen
class ApprovalPolicy:
    """The decisions that wait for approval, by the names of their classes, or `"InvokeTool:NAME"` for one tool.

    A decision without an answer after `timeout_sec` seconds is refused. For other rules, subclass this and override
    `asks`.
    """

    needed_for: frozenset[str] = field(converter=_names)
    timeout_sec: float = field(default=DEFAULT_TIMEOUT_SEC, validator=_check_timeout)

    def asks(self, name: str, decision: Decision) -> bool:
        """Whether `decision`, whose handler is that of the class `name`, needs approval.

        Called from any thread, before each decision. An exception counts as yes.
        """
        if name in self.needed_for:
            return True
        return isinstance(decision, InvokeTool) and f"{InvokeTool.__name__}:{decision.tool_name}" in self.needed_for
