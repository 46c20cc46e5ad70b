"""Checks of the capabilities of `pydantic-ai-harness` that do not survive a replay.

An approval ends a run, as a crash does. The replay skips each finished tool, so a capability lacks what its tools had
put into memory. It runs all other code again, with its effects. The harness is optional, so its classes are known here
only by name.

A capability that loses its state at each approval is refused. One that may do no harm gets a warning: its state is lost
only in a crash, or the code that it repeats may have no effect.

A capability that a function creates for each run cannot be checked at the start.

The harness itself refuses `Timers`, `Peers`, `IPythonCodeMode`, `PlaywrightBrowser`, `CDPBrowser`, `ReportStaleFiles`
and `StreamGuardrail` in a task. A schedule can replace a timer, and an MCP server a browser.
"""

import logging
from typing import Any, Final
from weakref import WeakValueDictionary
lazy from collections.abc import Callable, Iterable, Iterator

from converge.pydantic_ai._agent_parts import flatten
from converge.pydantic_ai._durable import Durability
from converge.runtime.errors import ConfigError

type _Checks = dict[str, Callable[[Any], Iterator[str]]]  # by the name of a class of the harness
_PACKAGE: Final = "pydantic_ai_harness"
_AT_REPLAY: Final = "after an approval or a crash"
_USE_A_TOOL: Final = "give the agent a tool for that"
_LASTING_PLAN: Final = 'store_resolver=lambda context: SqlitePlanStore("plans.db", session=context.run_id)'
_log = logging.getLogger(__name__)
# By id, as a capability cannot be hashed. The copies of an agent share theirs, and so do all calls of `durable(agent)`.
_reported: WeakValueDictionary[int, object] = WeakValueDictionary()


def check_capabilities(agent_name: str, capabilities: Iterable[object]) -> None:
    """Raise `ConfigError` if one of `capabilities`, or of those inside them, loses its state at an approval.

    Log what else they lose or repeat in a replay, once for each capability.
    """
    for capability in flatten(capabilities):
        if losses := [*_problems_of(capability, _REFUSALS)]:
            raise ConfigError(agent_name, ". ".join(losses))
        if id(capability) in _reported:
            continue
        for problem in _problems_of(capability, _WARNINGS):
            _reported[id(capability)] = capability
            _log.warning("%s: %s", agent_name, problem)


def _problems_of(capability: object, checks: _Checks) -> Iterator[str]:
    for name in _harness_classes(capability):
        if name in checks:
            yield from (f"{name} {problem}" for problem in checks[name](capability))


def _harness_classes(value: object) -> list[str]:
    """Return the names of the classes of the harness that `value` is an instance of."""
    return [kind.__name__ for kind in type(value).__mro__ if kind.__module__.partition(".")[0] == _PACKAGE]


def _has_store_in_memory(capability: Any) -> bool:  # noqa: ANN401  # of the harness
    if getattr(capability, "store_resolver", None) is not None:  # it replaces `store`, and only a run can call it
        return False
    return any(name.startswith("InMemory") for name in _harness_classes(getattr(capability, "store", None)))


def _store_check(content: str, lasting_store: str) -> Callable[[Any], Iterator[str]]:
    """Return the check of a capability that keeps `content` in its `store`."""

    def check(capability: object) -> Iterator[str]:
        if _has_store_in_memory(capability):
            lack = "so a crash loses them and other workers lack them"
            yield f"keeps {content} in this process, {lack}; give it a store that lasts, such as {lasting_store}"

    return check


# Releases of the harness differ in their fields, so the checks below read each one with a default.


def _check_planning(planning: object) -> Iterator[str]:
    has_store = any(getattr(planning, name, None) is not None for name in ("store", "store_resolver"))
    if not has_store:
        yield f"forgets its plan {_AT_REPLAY}; give it {_LASTING_PLAN}"


def _check_plan_store(planning: object) -> Iterator[str]:
    if _has_store_in_memory(planning):
        yield f"forgets its plan after a crash or on another worker; give it {_LASTING_PLAN}"


def _check_code_mode(code_mode: object) -> Iterator[str]:
    given = getattr(code_mode, "mount", None) or []
    for mount in given if isinstance(given, list | tuple) else [given]:
        if mount.mode == "read-write":
            remedy = 'mount it with mode="read-only", and give the agent a tool that writes'
            yield f"runs its scripts again {_AT_REPLAY}, which repeats their writes to {mount.virtual_path}; {remedy}"
    for option in ("os_access", "external_modules"):
        if getattr(code_mode, option, None):
            remedy = f"if one has an effect or its result varies, {_USE_A_TOOL}"
            yield f"runs its scripts again {_AT_REPLAY}, which repeats their calls of {option}; {remedy}"
    if getattr(code_mode, "repl_store", None) is not None:
        yield f"ignores its repl_store in a task, so each turn starts without variables; to keep data, {_USE_A_TOOL}"


def _check_shell(shell: Any) -> Iterator[str]:  # noqa: ANN401  # of the harness
    keeps_state_in_workspace = hasattr(shell.get_toolset(), "clear_run_cwd")  # 0.81 does, and 0.36 does not
    if keeps_state_in_workspace:
        return
    upgrade = "use pydantic-ai-harness 0.81 or later"
    if getattr(shell, "persist_cwd", False):
        yield f"forgets its folder {_AT_REPLAY}; turn off persist_cwd, or {upgrade}"
    if "start_command" in getattr(shell, "tools", ["start_command"]):
        yield f"loses its background commands {_AT_REPLAY}; leave start_command out of its tools, or {upgrade}"


def _check_modal_sandbox(sandbox: object) -> Iterator[str]:
    # Later releases have no `session`. They make a workspace, to which a replay attaches again.
    is_made_for_each_run = getattr(sandbox, "session", True) is None and getattr(sandbox, "sandbox_id", None) is None
    if is_made_for_each_run:
        yield f"starts with an empty sandbox {_AT_REPLAY}; give it a sandbox_id"


def _check_browser(browser: Any) -> Iterator[str]:  # noqa: ANN401  # of the harness
    fails_each_task = browser.durable_unsupported_reason(Durability.engine_spec) is not None  # with its own advice
    if not fails_each_task:
        yield f"loses its pages {_AT_REPLAY}; use a browser that runs outside of the task, behind an MCP server"


def _check_browser_use(browsing: object) -> Iterator[str]:
    if getattr(browsing, "session_scope", None) == "agent":
        yield 'loses its browser after a crash or on another worker; use session_scope="call", which keeps no pages'


def _check_local_stack(stack: object) -> Iterator[str]:
    if getattr(stack, "manage_container", False):
        yield f"starts with an empty container {_AT_REPLAY}; turn off manage_container, and start one yourself"


def _check_sub_agents(delegation: object) -> Iterator[str]:
    if any(getattr(delegate, "max_calls", None) is not None for delegate in getattr(delegation, "agents", ())):
        yield f"counts max_calls from zero {_AT_REPLAY}; limit the task with a budget instead"


def _check_dynamic_workflow(workflow: object) -> Iterator[str]:
    default = getattr(type(workflow), "max_agent_calls", None)
    if getattr(workflow, "max_agent_calls", None) != default:  # the user relies on it
        yield f"counts max_agent_calls from zero {_AT_REPLAY}; limit the task with a budget instead"


_REFUSALS: Final[_Checks] = {
    "DynamicWorkflow": _check_dynamic_workflow,
    "LocalStack": _check_local_stack,
    "ModalSandbox": _check_modal_sandbox,
    "Planning": _check_planning,
    "PlaywrightBrowser": _check_browser,
    "Shell": _check_shell,
    "SubAgents": _check_sub_agents,
}
_WARNINGS: Final[_Checks] = {
    "BrowserUse": _check_browser_use,
    "CodeMode": _check_code_mode,
    "Memory": _store_check("its notes", "SqliteMemoryStore"),
    "Planning": _check_plan_store,
    "SpendLimits": _store_check("its totals", "RedisSpendStore"),
    "StepPersistence": _store_check("its snapshots", "SqliteStepStore"),
    "WorkLog": _store_check("its entries", "FileWorkLogStore"),
}
