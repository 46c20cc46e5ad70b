"""Which decisions need the approval of a person."""

from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType
from typing import Final

from attrs import Attribute, field, frozen

from converge.core import decisions
from converge.core.decisions import InvokeTool
from converge.core.text import did_you_mean
from converge.policy.errors import PolicyOptionError
lazy from converge.core.decisions import Decision

__all__ = ["DEFAULT_TIMEOUT_SEC", "ApprovalPolicy"]

DEFAULT_TIMEOUT_SEC = 86_400.0
"""How long a decision waits by default: a day."""

_DECISIONS: Final[Mapping[str, type[Decision]]] = MappingProxyType(
    {name: getattr(decisions, name) for name in decisions.__all__ if name != "Decision"}
)


def _decision_names(value: object) -> frozenset[str]:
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


def _check_needs(policy: object, attribute: Attribute[int], value: object) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise PolicyOptionError("ApprovalPolicy", "needs", f"is {value!r}; it must be a number of people, at least 1")


@frozen
class ApprovalPolicy:
    """The decisions that wait for approval, by the names of their classes, or `"InvokeTool:NAME"` for one tool.

    `needs` people must approve a decision within `timeout_sec` seconds, and it must be executed within another
    `timeout_sec` seconds. An agent does not start when a rule names a decision or a tool that it does not have, unless
    the tool is one of `optional_tools`. For other rules, subclass this and override `asks`.
    """

    needed_for: frozenset[str] = field(converter=_decision_names)
    timeout_sec: float = field(default=DEFAULT_TIMEOUT_SEC, validator=_check_timeout)
    needs: int = field(default=1, kw_only=True, validator=_check_needs)
    optional_tools: Collection[str] = field(default=(), kw_only=True)

    @property
    def required_tools(self) -> set[str]:
        """The tools that the rules name, without the optional ones."""
        return {rule.partition(":")[2] for rule in self.needed_for if ":" in rule} - {*self.optional_tools}

    def check_decisions(self, known: Collection[str]) -> None:
        """Raise `PolicyOptionError` for a rule that would never apply, as it names none of these decisions."""
        for rule in sorted(self.needed_for):
            if ":" not in rule and rule not in known:
                hint = did_you_mean(rule, known) or f' For a tool, write "InvokeTool:{rule}".'
                reason = f"contains {rule!r}, but there is no such decision.{hint}"
                raise PolicyOptionError("ApprovalPolicy", "needed_for", reason)

    def check_tools(self, known: Collection[str]) -> None:
        """Raise `PolicyOptionError` for a rule that would never apply, as it names none of these tools."""
        if unknown := self.required_tools - {*known}:
            name = min(unknown)
            raise PolicyOptionError(
                "ApprovalPolicy",
                "needed_for",
                f"contains 'InvokeTool:{name}', but there is no such tool.{did_you_mean(name, known)} "
                "If it is added later or exists elsewhere, list it in optional_tools.",
            )

    def asks(self, name: str, decision: Decision) -> bool:
        """Return whether `decision`, whose handler is that of the class `name`, needs approval.

        Called from any thread, before each decision. An exception counts as yes.
        """
        if name in self.needed_for or any(kind.__name__ in self.needed_for for kind in type(decision).__mro__):
            return True
        return isinstance(decision, InvokeTool) and f"{InvokeTool.__name__}:{decision.tool_name}" in self.needed_for
