"""`ToolTraits`: what Converge has to know about a tool of any framework."""

import inspect
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from attrs import field, frozen

from converge.core._calls.approval_rules import ApprovalRule
from converge.core._calls.call_values import CallValues
from converge.core.tools import FunctionTool, _defaults_of, _needs_approval, _rule_of
lazy from converge.core.plain import Plain


@frozen
class ToolTraits:
    """A tool that a model can call. Make one for each call, since a framework may change its tools at any time.

    A wrong type raises `TypeError`.
    """

    name: str
    """The name by which the model calls the tool."""
    parameters: Mapping[str, Any] = field(factory=dict)
    """The JSON schema of what the model fills in."""
    function: object = field(default=None, kw_only=True)
    """The user's function behind the tool. Its options from `@tool` turn on `approval` and `read_only`.

    Never unwrap it. If you have to wrap it, use `functools.wraps`, which copies `approval`.
    """
    approval: bool = field(default=False, kw_only=True)
    """Whether a person has to allow the call. For `approval=` with a rule it is True, and `asks` decides."""
    read_only: bool = field(default=False, kw_only=True)
    """Whether the tool changes nothing, so that a backtest may run it."""
    parse: Callable[[dict[str, Any]], Mapping[str, object] | None] | None = field(default=None, kw_only=True)
    """Takes the arguments that a model wrote, and returns them as the tool will get them. Limits apply to those.

    A rule for approval gets them too, and a request shows them.

    Without it, or if it returns None or raises, a grant with limits on the tool refuses the call. For invalid
    arguments, raise `ToolParameterError`: a refusal then has its text, and nobody is asked to approve the call.
    """
    granted_as: str | None = field(default=None, kw_only=True)
    """The name by which grants and rules know the tool, if not `name`: that of the agent behind a handoff."""
    needs_listing: bool = field(default=True, kw_only=True)
    """Whether `may` has to list the tool. False for a framework's own machinery, such as a search for tools."""
    context_parameters: Collection[str] = field(default=(), kw_only=True)
    """The parameters of `function` that get an object of the framework. `App.add` refuses a workflow that has one."""
    _rule: ApprovalRule | None = field(default=None, init=False)

    def __attrs_post_init__(self) -> None:
        if not isinstance(self.name, str):
            raise TypeError(f"ToolTraits: name must be a text, not {self.name!r:.80}; give a function as function=")
        for flag in ("approval", "read_only", "needs_listing"):
            value = getattr(self, flag)
            if type(value) is not bool:
                raise TypeError(f"ToolTraits of {self.name}: {flag} must be True or False, not {value!r:.80}")
        if self.parse is not None and not callable(self.parse):
            raise TypeError(f"ToolTraits of {self.name}: parse must be a function or None, not {self.parse!r:.80}")

        if _is_approval_tool(self.function):
            if not self.approval:  # else the framework asks about each call
                object.__setattr__(self, "_rule", _rule_of(self.function))
            object.__setattr__(self, "approval", True)
        # Unlike `approval`, this option does not pass through a wrapper, which may have effects of its own.
        if isinstance(self.function, FunctionTool) and self.function.read_only:
            object.__setattr__(self, "read_only", True)

    @property
    def has_rule(self) -> bool:
        """Whether the arguments of a call decide if it needs approval."""
        return self._rule is not None

    def asks(self, arguments: dict[str, Any]) -> bool:
        """Return whether a call with these `arguments`, as a model wrote them, needs a person's approval."""
        return self._asks(self._values(arguments, self.parse))

    def values_to_show(self, arguments: dict[str, Any]) -> dict[str, Plain] | None:
        """Return what a request shows: the validated `arguments` and the defaults. None unless `parse` knows them."""
        return self._values(arguments, self.parse).to_show()

    def find_approved(
        self, arguments: dict[str, Any], shown: dict[str, Plain]
    ) -> tuple[dict[str, Any], Mapping[str, object]] | None:
        """After a yes: return the arguments that give exactly what was `shown`, and what `parse` has made of them.

        Run the tool with those objects, or else with those arguments. None means that the call must not run.
        """
        approved = self._values(arguments, self.parse).find(shown)
        return None if approved is None else (approved.arguments, approved.validated)

    def _asks(self, values: CallValues) -> bool:
        return self.approval and (self._rule is None or self._rule.asks(values.now()))

    def _values(
        self, arguments: dict[str, Any], parse: Callable[[dict[str, Any]], Mapping[str, object] | None] | None
    ) -> CallValues:
        return CallValues(arguments, parse or (lambda _arguments: None), self._defaults)

    def _defaults(self) -> Mapping[str, object]:
        """Return the defaults of what the model fills in. The other parameters are the framework's."""
        offered = self.parameters.get("properties")
        if not isinstance(offered, Mapping):
            return {}
        if callable(self.function):
            with suppress(TypeError, ValueError):  # it has no signature
                return {name: value for name, value in _defaults_of(self.function).items() if name in offered}
        return {name: part["default"] for name, part in offered.items() if isinstance(part, dict) and "default" in part}


def values_of_registered(tool: object, params: dict[str, Any]) -> CallValues:
    """Return the `CallValues` of a call of a registered `Tool` with `params`.

    If `tool` is None, the values are unknown. A tool without its own validation gets `params` as they are.
    """
    if tool is None:
        return CallValues(params, lambda _params: None, dict)
    validate = getattr(tool, "_validated_arguments", dict)
    if isinstance(tool, FunctionTool):
        return CallValues(params, validate, partial(_defaults_of, tool))
    return CallValues(params, validate, lambda: ToolTraits("", getattr(tool, "parameters", None) or {})._defaults())


def registered_tool_asks(tool: object, params: dict[str, Any]) -> bool:
    """Return whether this call of a `Tool` needs a person's approval by the tool's own option `approval`."""
    rule = _rule_of(tool)
    if rule is None:
        return _needs_approval(tool)
    return rule.asks(values_of_registered(tool, params).now())


def _is_approval_tool(function: Any) -> bool:  # noqa: ANN401  # whatever a framework has made of it
    """Return whether `function` has `@tool(approval=True)`, also behind a decorator or a `partial`."""
    inner = inspect.unwrap(function, stop=_needs_approval)
    return _needs_approval(inner) or (isinstance(inner, partial) and _is_approval_tool(inner.func))
