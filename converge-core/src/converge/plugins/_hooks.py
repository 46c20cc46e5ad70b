"""Registered objects, asked for a driver before the entry points are. Needs pluggy: import it lazily."""

import functools
import logging
import threading
from collections import Counter
from collections.abc import Callable, Generator
from typing import NamedTuple

import pluggy

from converge.core.text import did_you_mean
from converge.plugins._installed import KINDS, Kind

_log = logging.getLogger(__name__)
_Failed = Callable[[str, BaseException | None], None]

PROJECT = "converge"
hookspec = pluggy.HookspecMarker(PROJECT)
"""Marks a hook specification."""
hookimpl = pluggy.HookimplMarker(PROJECT)
"""Marks a hook implementation of an object given to `PluginManager.register`."""


def hook_name(kind: str) -> str:
    """Return the hook that finds drivers of `kind`."""
    return f"converge_find_{kind}"


class DriverSpecs:
    """One hook per kind of driver; the first result that is not None is used.

    An implementation gets the name that was asked for and returns the driver (a class, a factory or an object), or
    None to pass; the entry points are asked last. It must be quick, and any thread may call it.
    """

    @hookspec(firstresult=True)
    def converge_find_transport(self, name: str) -> object | None:
        """Return the transport called `name`, which carries messages between agents."""

    @hookspec(firstresult=True)
    def converge_find_store(self, name: str) -> object | None:
        """Return the store called `name`, which keeps tasks, pools and checkpoints."""

    @hookspec(firstresult=True)
    def converge_find_executor(self, name: str) -> object | None:
        """Return the executor called `name`, which executes the decisions of an agent."""

    @hookspec(firstresult=True)
    def converge_find_governance(self, name: str) -> object | None:
        """Return the governance model called `name`: how a pool settles disputes."""

    @hookspec(firstresult=True)
    def converge_find_tool(self, name: str) -> object | None:
        """Return the tool called `name`, which an agent may invoke."""

    @hookspec(firstresult=True)
    def converge_find_llm_provider(self, name: str) -> object | None:
        """Return the LLM provider called `name`, which answers chat requests."""

    @hookspec(firstresult=True)
    def converge_find_admission(self, name: str) -> object | None:
        """Return the admission policy called `name`: who may join a pool."""

    @hookspec(firstresult=True)
    def converge_find_trust(self, name: str) -> object | None:
        """Return the trust model called `name`: how far an agent is trusted."""

    @hookspec(firstresult=True)
    def converge_find_agent(self, name: str) -> object | None:
        """Return the agent class called `name`."""

    @hookspec(firstresult=True)
    def converge_find_command(self, name: str) -> object | None:
        """Return the subcommand of `converge` called `name`: a `click.Command`."""

    @hookspec(firstresult=True)
    def converge_find_hooks(self, name: str) -> object | None:
        """Return the lifecycle listener called `name`, which receives runtime events."""

    @hookspec(firstresult=True)
    def converge_find_handlers(self, name: str) -> object | None:
        """Return the handlers called `name`, which execute custom decisions."""

    @hookspec(firstresult=True)
    def converge_find_feature(self, name: str) -> object | None:
        """Return the `Feature` called `name`, which has records and a service of its own."""


class _HookObject:
    """A plugin object for pluggy; its hook implementations are set as attributes."""


def override_of(kind: Kind, wanted: str, driver: object) -> object:
    """Return a plugin object that returns `driver` for one kind and name."""

    def find(name: str) -> object | None:
        return driver if name == wanted else None

    plugin = _HookObject()
    setattr(plugin, hook_name(kind), hookimpl(find))
    return plugin


class _Registered(NamedTuple):
    plugin: object
    name: str
    guard: _HookObject


class Hooks:
    """The registered objects. One that raises is logged, counted in `failures` by its name, and skipped.

    `find_installed` looks a driver up in the entry points, after the registered objects.
    """

    def __init__(self, find_installed: Callable[[Kind, str], object | None]) -> None:
        self.failures: Counter[str] = Counter()
        self._find_installed = find_installed
        self._manager = pluggy.PluginManager(PROJECT)
        self._registered: dict[int, _Registered] = {}
        self._entry_points = _HookObject()
        self._set_up_lock = threading.Lock()

    def _set_up(self) -> None:
        """Give pluggy the specs, and the entry points as the last plugin, unless it has them.

        That takes a millisecond, and each run of an app has hooks of its own. So it waits for the first `register`.
        """
        with self._set_up_lock:
            if self._manager.is_registered(self._entry_points):
                return
            self._manager.add_hookspecs(DriverSpecs)
            for kind in KINDS:
                find = hookimpl(_for_kind(self._find_installed, kind), trylast=True)
                setattr(self._entry_points, hook_name(kind), find)
            self._manager.register(self._entry_points, "converge-entry-points")

    def copy_to(self, other: Hooks) -> None:
        """Register the same objects with `other`, in the same order."""
        for plugin, name, _ in list(self._registered.values()):
            other.register(plugin, name)

    def find(self, kind: Kind, name: str) -> object | None:
        """Return the first result, the entry points included, or None."""
        if not self._registered:
            return self._find_installed(kind, name)
        found: object | None = getattr(self._manager.hook, hook_name(kind))(name=name)
        return found

    def find_registered(self, kind: Kind, name: str) -> object | None:
        """Return the first result of a registered object, or None."""
        if not self._registered:
            return None
        found: object | None = self._manager.subset_hook_caller(hook_name(kind), [self._entry_points])(name=name)
        return found

    def register(self, plugin: object, name: str | None) -> str:
        """Register `plugin` ahead of the existing ones, and return its name."""
        self._set_up()
        if id(plugin) in self._registered:
            raise ValueError(f"{plugin!r} is registered already; unregister it first")
        label = name or self._manager.get_canonical_name(plugin)
        if self._manager.has_plugin(label):
            raise ValueError(f"a plugin object is registered as {label!r} already; unregister it or use another name")
        guard = self._guard(plugin, label)
        try:
            self._manager.register(guard, label)
        except pluggy.PluginValidationError as error:
            raise TypeError(f"{plugin!r} does not fit the hooks: {error}") from None
        self._registered[id(plugin)] = _Registered(plugin, label, guard)
        return label

    def unregister(self, plugin: object) -> None:
        """Remove `plugin`. Raises `ValueError` when it is not registered."""
        if id(plugin) not in self._registered:
            raise ValueError(f"{plugin!r} is not registered")
        self._manager.unregister(self._registered.pop(id(plugin)).guard)

    def _guard(self, plugin: object, label: str) -> _HookObject:
        guard = _HookObject()
        known = [hook_name(kind) for kind in KINDS]
        for attribute in dir(plugin):
            options = self._manager.parse_hookimpl_opts(plugin, attribute)
            if options is None:
                continue
            hook = options.get("specname") or attribute
            if hook not in known:
                raise TypeError(f"{plugin!r}: {hook!r} is not a hook.{did_you_mean(hook, known)}")
            if options.get("hookwrapper"):
                raise TypeError(f"{plugin!r}: {hook!r} is an old-style wrapper; mark it with hookimpl(wrapper=True)")
            guarded = _guarded_wrapper if options.get("wrapper") else _guard_method
            failed = functools.partial(self._record_failure, label)
            setattr(guard, attribute, guarded(getattr(plugin, attribute), failed))
        if not vars(guard):
            raise TypeError(f"{plugin!r} implements no hook; mark methods such as {known[0]}(name) with hookimpl")
        return guard

    def _record_failure(self, label: str, hook: str, error: BaseException | None) -> None:
        self.failures[label] += 1
        _log.warning("%s of the registered plugin object %r failed and is skipped", hook, label, exc_info=error)


def _for_kind(find: Callable[[Kind, str], object | None], kind: Kind) -> Callable[[str], object | None]:
    def find_one(name: str) -> object | None:
        return find(kind, name)

    return find_one


def _guard_method(method: Callable[..., object], failed: _Failed) -> Callable[..., object]:
    @functools.wraps(method)
    def guarded(*args: object) -> object:
        try:
            return method(*args)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001  # a registered object that raises must not block the others
            failed(method.__name__, error)
            return None

    return guarded


def _guarded_wrapper(
    method: Callable[..., Generator[None, object, object]], failed: _Failed
) -> Callable[..., Generator[None, object, object]]:
    """If the wrapper fails, the wrapped result or error is passed on unchanged."""

    @functools.wraps(method)
    def guarded(*args: object) -> Generator[None, object, object]:
        wrapper = method(*args)
        try:
            next(wrapper)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001  # as above, StopIteration (no yield) included
            failed(method.__name__, error)
            return (yield)
        try:
            found = yield
        except BaseException as error:  # noqa: BLE001  # raised again by _finish unless the wrapper returns a result
            return _finish(functools.partial(wrapper.throw, error), None, error, failed, method.__name__)
        return _finish(functools.partial(wrapper.send, found), found, None, failed, method.__name__)

    return guarded


def _finish(
    resume: Callable[[], None], found: object, error: BaseException | None, failed: _Failed, name: str
) -> object:
    try:
        resume()
        failed(name, None)  # it yielded twice
    except StopIteration as done:
        return done.value
    except KeyboardInterrupt:
        raise
    except BaseException as raised:  # noqa: BLE001  # as above
        if raised is not error:
            failed(name, raised)
    if error is not None:
        raise error
    return found
