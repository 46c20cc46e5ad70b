"""Finds out whether a framework still calls the methods that its adapter hooks, and names the versions if not.

To replace a method succeeds even if a new release no longer calls it, and so does overriding one that is gone. A trial
call would show up in the program's traces and caches. So this reads the framework's source instead.

If a hook does not fit, tasks with a budget or a grant fail without a retry, and other tasks go on. If a module of the
user's has a framework's name, such as `agents/run.py`, there is a warning, but no task fails.

A hook stops fitting when a framework's new release renames a method. `pip check` then names the conflict.
"""

import inspect
import pkgutil
import re
import sys
from importlib.metadata import distribution, packages_distributions
from pathlib import Path
lazy from collections.abc import Mapping
lazy from importlib.metadata import Distribution, EntryPoint


def find_dead_hook(callers: Mapping[str, str]) -> str | None:
    """Return what is wrong with the first hook that its library would never call, or None.

    A key of `callers` is a hooked method, as `module:Class.method`. Its value is the module or package that calls it.
    """
    for method, caller in callers.items():
        try:
            pkgutil.resolve_name(method)
        except ImportError, AttributeError:
            return f"{method} not found"
        if not _may_call(caller, method.rpartition(".")[2]):
            return f"{caller} does not call {method}"
    return None


def _may_call(package: str, method_name: str) -> bool:
    """Return whether an imported module of `package` uses an attribute of this name, or has no source to tell by."""
    use = re.compile(rf"\.{method_name}\b")
    for name, module in sys.modules.copy().items():
        if not f"{name}.".startswith(f"{package}."):
            continue
        try:
            source = Path(inspect.getfile(module)).with_suffix(".py").read_text(encoding="utf-8", errors="replace")
        except OSError, TypeError:  # as in a bundled program, which is no reason to fail its tasks
            return True
        if use.search(source):
            return True
    return False


def describe_mismatch(point: EntryPoint, problem: str) -> str | None:
    """Return the error for an adapter that has this `problem`, or None if its module is not the framework's."""
    adapter = point.dist
    if adapter is None:
        return None
    required = {_canonical(requirement) for requirement in adapter.requires or ()}
    framework = _find_framework(point.name, required)
    if framework is None:
        return None

    # An adapter may hook a second distribution, as that for LangChain hooks LangGraph.
    mentioned = required & {_canonical(word) for word in re.findall(r"(?<![\w.])\w+(?=\.)", problem)}
    names = dict.fromkeys([_canonical(framework.name), *sorted(mentioned)])
    versions = " and ".join(f"{name} {distribution(name).version}" for name in names)
    return (
        f"this task has a budget or a grant, which nothing would enforce: {adapter.name} {adapter.version} cannot hook "
        f"into {versions} ({problem}); upgrade {adapter.name}, or install a release of the framework that it supports"
    )


def _find_framework(module_name: str, required: set[str]) -> Distribution | None:
    """Return the distribution that has installed this imported module. None if it is the program's own module."""
    file = getattr(sys.modules.get(module_name), "__file__", None)
    if file is None:
        return None
    path = Path(file).resolve()
    providers = packages_distributions().get(module_name.partition(".")[0], [])
    # The program may be installed too, with a package of the same name. The adapter does not require that one.
    candidates = [name for name in providers if _canonical(name) in required] or providers
    for candidate in map(distribution, candidates):
        namesakes = [listed for listed in candidate.files or () if listed.name == path.name]
        if any(Path(listed.locate()).resolve() == path for listed in namesakes):
            return candidate
    return None


def _canonical(requirement: str) -> str:
    """Return the name of the distribution that `requirement` begins with, in the spelling that pip compares."""
    name = re.split(r"[^\w.-]", requirement, maxsplit=1)[0]
    return re.sub(r"[-_.]+", "-", name).lower()
