"""The plugin manager: finds drivers by name and builds objects from them."""

import threading
from typing import Self
lazy import builtins
lazy from collections.abc import Generator, Iterable, Iterator, Mapping
lazy from types import TracebackType

import attrs

from converge.plugins._builder import check_options, options_of, prepare, read_table
from converge.plugins._errors import PluginAmbiguous, PluginError, PluginOptionsError, PluginUnknown, join_place
from converge.plugins._installed import (
    KINDS,
    Disabled,
    Installed,
    Kind,
    PluginInfo,
    as_kind,
    check_api,
    gives_way,
    load,
    loaded,
)
lazy from converge.plugins._hooks import Hooks, override_of
lazy from converge.plugins._import_check import CheckResult, check_plugins


class Override:
    """A driver that replaces any other of its kind and name, until `close()` or the end of the `with` block."""

    def __init__(self, manager: PluginManager, plugin: object) -> None:
        self._manager = manager
        self._plugin = plugin
        self._open = True

    def close(self) -> None:
        """Remove the override; closing twice is not an error."""
        if self._open:
            self._open = False
            self._manager.unregister(self._plugin)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class PluginManager:
    """Finds drivers by kind and name, and builds objects from names and options.

    Objects registered in code are asked first, the most recent one first; then the entry points of installed
    distributions. Only the driver that is asked for is imported. Thread-safe.
    """

    def __init__(self) -> None:
        self._installed = Installed()
        self._disabled = Disabled()
        self._lock = threading.Lock()
        self._hooks_made: Hooks | None = None
        self._overrides: dict[int, tuple[Kind, str, object]] = {}

    def copy(self) -> PluginManager:
        """Return a manager with the same registered objects, overrides and disabled plugins.

        Changes to one do not affect the other: an application has a copy of its own, so that what its configuration
        disables stays enabled elsewhere in the process.
        """
        made = PluginManager()
        made._installed = self._installed  # what is installed is the same for all; scanning it takes time
        made._disabled = self._disabled.copy()
        if self._hooks_made is not None:
            self._hooks_made.copy_to(made._hooks())
            made._overrides = dict(self._overrides)
        return made

    @property
    def failures(self) -> Mapping[str, int]:
        """How often each registered object raised and was skipped, by the name it was registered under."""
        return dict(self._hooks_made.failures) if self._hooks_made else {}

    def find(self, kind: str, name: str) -> object:
        """Return the driver of this kind and name: a class, a factory or an object.

        Raises `PluginUnknown`, `PluginBroken`, `PluginAmbiguous` or `PluginIncompatible`; `ValueError` for a kind
        that does not exist.
        """
        kind = as_kind(kind)
        if not isinstance(name, str):
            raise TypeError(f"the name of a plugin must be a str, not {type(name).__name__}")
        driver = self._hooks().find(kind, name)
        if driver is None:
            raise self._unknown_plugin_error(kind, name)
        check_api(driver, kind, name)
        return driver

    def build(self, kind: str, table: Mapping[str, object] | str, *, where: str = "", **context: object) -> object:
        """Build the object that `table` describes: `{"use": name, …options}`, or a name alone.

        The name of an LLM provider may bring its option `model`, as in "openai:gpt-5.4-mini".

        The options are checked against the attrs class that the driver names as `converge_options`. `context` are
        arguments that the caller has at hand; a driver gets those that it accepts, and an option set in the table
        overrides them. `where` is the place of the table in a configuration, for the error texts.

        Raises the errors of `find`, `PluginOptionsError` for invalid options, and the driver's own errors, with a note
        that says what was being built.
        """
        kind = as_kind(kind)

        def build_nested(nested_kind: str, nested_table: object) -> object:
            return self.build(nested_kind, nested_table, **context)  # type: ignore[arg-type]  # read_table refuses other types

        try:
            name, options = self._read(kind, table)
            call = prepare(kind, name, self.find(kind, name), options, context, build_nested)
        except PluginError as error:
            error.where = join_place(where, error.where)
            raise
        try:
            return call()
        except Exception as error:
            error.add_note(f"while building the {kind} plugin {name!r}" + (f" ({where})" if where else ""))
            raise

    def check_options(self, kind: str, table: Mapping[str, object] | str, *, where: str = "") -> object:
        """Validate the options in `table` and return its driver, without building anything.

        Raises the errors of `build` before it builds, except for plugins inside the options.
        """
        kind = as_kind(kind)
        try:
            name, options = self._read(kind, table)
            driver = self.find(kind, name)
            check_options(kind, name, driver, options)
        except PluginError as error:
            error.where = join_place(where, error.where)
            raise
        return driver

    def describe(self, obj: object, kind: str | None = None) -> dict[str, object] | None:
        """Return the table from which `build` makes an equal object again, or None.

        For a table, `obj` or its class has to be a driver that `find` returns by name at the moment, and to have
        `to_options() -> dict` or no options. Secrets are described by their environment variable, plugins in options
        by their own tables. Imports nothing.
        """
        name = next((name for each in ([as_kind(kind)] if kind else KINDS) for name in self._names_of(obj, each)), None)
        if name is None:
            return None
        options = options_of(obj, self.describe)
        return None if options is None else {"use": name, **options}

    def register(self, plugin: object, name: str | None = None) -> str:
        """Register `plugin` ahead of all others, and return the name it is registered under.

        `plugin` has methods such as `converge_find_store(name)` marked with `hookimpl`. One that raises is logged,
        counted in `failures` and skipped.

        Such a method returns a driver, or None for a name that it does not provide. `describe` does not find these
        drivers. With `hookimpl(wrapper=True)` the method is a generator, which sees the driver that others have found
        and may replace it.
        """
        return self._hooks().register(plugin, name)

    def unregister(self, plugin: object) -> None:
        """Remove a registered object. Raises `ValueError` when it is not registered."""
        self._hooks().unregister(plugin)
        self._overrides.pop(id(plugin), None)

    def override(self, kind: str, name: str, driver: object) -> Override:
        """Use `driver` for this kind and name from now on, until the result is closed."""
        kind = as_kind(kind)
        if driver is None:
            raise TypeError("a driver cannot be None; to remove a plugin, disable it")
        plugin = override_of(kind, name, driver)
        self.register(plugin)
        self._overrides[id(plugin)] = kind, name, driver
        return Override(self, plugin)

    def disable(self, entries: Iterable[str], *, source: str) -> None:
        """Disable installed plugins from now on: each entry is DISTRIBUTION, KIND:NAME or KIND:NAME@DISTRIBUTION.

        `source` is where the entries come from, for the error texts. What is registered in code stays enabled. A
        malformed entry is a `PluginOptionsError`, and then none is disabled.
        """
        self._disabled.add(entries, source)

    def list(self, kind: str | None = None) -> builtins.list[PluginInfo]:
        """Return the installed plugins, including disabled and clashing ones. Filters by `kind`; imports nothing."""
        wanted = as_kind(kind) if kind else None
        found = [self._with_state(plugin) for plugin in self._installed.all() if wanted in (None, plugin.kind)]
        enabled: dict[tuple[str, str], set[str]] = {}
        for plugin in found:
            if plugin.disabled is None:
                enabled.setdefault((plugin.kind, plugin.name), set()).add(plugin.distribution)
        return [
            attrs.evolve(plugin, clash=tuple(sorted(enabled[plugin.kind, plugin.name] - {plugin.distribution})))
            if plugin.disabled is None
            else plugin
            for plugin in found
        ]

    def check(self, kind: str | None = None, timeout: float = 10.0) -> Generator[CheckResult]:
        """Import each installed plugin in its own process, several at a time, and yield the results as they are ready.

        `timeout` is in seconds; a process that takes longer is killed with its children, and so are those that run
        when the generator is closed. Nothing is imported into this process.
        """
        return check_plugins(self.list(kind), timeout)

    def _read(self, kind: Kind, table: object) -> tuple[str, dict[str, object]]:
        """Return the name of the plugin that `table` describes, and its options."""
        name, options = read_table(kind, table)
        may_have_model = kind == "llm_provider" and ":" in name
        if not may_have_model or self._hooks().find(kind, name) is not None:  # a plugin's own name may have a colon
            return name, options
        vendor, _, model = name.partition(":")  # so may a model's, as in "ollama:qwen3:8b"
        if not model or model != model.strip():
            problem = f"{name!r} needs the name of a model right after the colon, without spaces"
            raise PluginOptionsError(kind, vendor, problems=[("", problem)])
        if "model" in options:
            raise PluginOptionsError(kind, vendor, problems=[("model", f"{name!r} names a model too; remove one")])
        return vendor, options | {"model": model}

    def _hooks(self) -> Hooks:
        if self._hooks_made is None:
            with self._lock:
                if self._hooks_made is None:
                    self._hooks_made = Hooks(self._find_installed)
        return self._hooks_made

    def _find_installed(self, kind: Kind, name: str) -> object | None:
        enabled = self._enabled_plugins(kind, name)
        if len(enabled) > 1:
            candidates = [(plugin.distribution, plugin.version, plugin.target) for plugin in enabled]
            raise PluginAmbiguous(kind, name, candidates=candidates)
        return load(enabled[0]) if enabled else None

    def _enabled_plugins(self, kind: Kind, name: str) -> tuple[PluginInfo, ...]:
        return tuple(plugin for plugin in self._installed.named(kind, name) if self._why_disabled(plugin) is None)

    def _why_disabled(self, plugin: PluginInfo) -> str | None:
        if gives_way(plugin):
            for other in self._installed.named(plugin.kind, plugin.name):
                if other != plugin and self._disabled.reason(other) is None:
                    return f"the plugin of the same name in {other.distribution}"
        return self._disabled.reason(plugin)

    def _with_state(self, plugin: PluginInfo) -> PluginInfo:
        return attrs.evolve(plugin, disabled=self._why_disabled(plugin))

    def _unknown_plugin_error(self, kind: Kind, name: str) -> PluginError:
        for plugin in self._installed.named(kind, name):
            reason = self._why_disabled(plugin)
            if reason:
                return PluginUnknown(kind, name, disabled=reason, distribution=plugin.distribution)
        return PluginUnknown(kind, name, installed=sorted(self._names(kind)))

    def _names(self, kind: Kind) -> set[str]:
        names = {plugin.name for plugin in self.list(kind) if plugin.disabled is None}
        return names | {name for of_kind, name, _ in list(self._overrides.values()) if of_kind == kind}

    def _names_of(self, obj: object, kind: Kind) -> Iterator[str]:
        """Yield the names under which `find` returns `obj` or its class now."""
        own = (obj, type(obj))
        for of_kind, name, driver in reversed(list(self._overrides.values())):
            if of_kind == kind and any(driver is each for each in own) and self._is_found(kind, name, driver):
                yield name
        for plugin in self._installed.all():
            if plugin.kind == kind and len(self._enabled_plugins(kind, plugin.name)) == 1:
                driver = loaded(plugin)
                if (
                    driver is not None
                    and any(driver is each for each in own)
                    and self._is_found(kind, plugin.name, driver)
                ):
                    yield plugin.name

    def _is_found(self, kind: Kind, name: str, driver: object) -> bool:
        return self._hooks().find_registered(kind, name) in (None, driver)


_default: PluginManager | None = None
_default_lock = threading.Lock()


def default_manager() -> PluginManager:
    """Return the manager of this process, created on first use. An application uses a copy of it."""
    global _default
    if _default is None:
        with _default_lock:
            if _default is None:
                _default = PluginManager()
    return _default
