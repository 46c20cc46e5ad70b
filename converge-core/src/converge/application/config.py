"""The configuration of a run: a TOML file, overridden by the environment and by `--set`.

Later wins: the file, then variables `CONVERGE_<TABLE>__<KEY>` (`CONVERGE_STORE__PATH=other.db`), then settings
`table.key=value`. A value is read as TOML if it is TOML, else as a string. A number in a path is an index:
`agents.1.count=8`.
"""

import errno
import os
import tomllib
from pathlib import Path
from typing import Any, Literal
lazy from collections.abc import Iterable, Mapping

from attrs import field, fields_dict, frozen, validators

from converge.coordination.retention import Retention, _retention_with
from converge.core.plain import MAX_DEPTH
from converge.core.text import did_you_mean, read_text
from converge.plugins import PluginError, PluginUnknown, default_manager
from converge.plugins._features import find_feature, record_kinds
from converge.plugins._installed import is_built_in_feature
from converge.plugins._options import InvalidOptions, structure
from converge.policy.limits import Limits
from converge.runtime._tools.settings import TaskProcesses
from converge.runtime.errors import ConfigError

__all__ = [
    "AgentConfig",
    "ApprovalsConfig",
    "Config",
    "HttpConfig",
    "LogConfig",
    "PluginsConfig",
    "PoolConfig",
    "RunConfig",
    "load_config",
]

_ENVIRONMENT = "CONVERGE_"
_TABLES = ("store", "transport", "run", "plugins", "http", "log", "retention", "approvals", "limits", "pools", "agents")
_AGENT_FIELDS = ("name", "count", "pools", "capabilities", "approvals", "executor", "tools", "limits", "identity")
_DRIVERS = ("class", "function", "use")
_AGENT_KEYS = (*_DRIVERS, "options", *_AGENT_FIELDS)
_Table = dict[str, Any]
_NO_BREAK_SPACES = ("\u00a0", "\u2007", "\u202f")


@frozen(kw_only=True)
class RunConfig:
    """`[run]`: the number of processes, what executes decisions, and when the run ends.

    The run ends when the agents named `until` have ended; without it, when it is interrupted. Expired claims are
    released every `release_interval_sec` seconds. Keys and the lock of the run are in `state`, a folder relative to the
    config file. `executor` is the name of a plugin or a `use` table, and so is each of `handlers`, which execute custom
    decisions. `only` names the `[[agents]]` entries that run on this host; without it, all do.
    With `dashboard`, which is true or `HOST:PORT`, `converge run` also serves the dashboard. A stop gives running
    tasks `grace_sec` seconds to finish; by default 5 after a signal, and none when a program leaves its block.
    `task_processes` is a table for the processes of plain functions. `app` names a program, as `jobs`, `jobs:app` or
    `shop/jobs.py`: all that is registered on it runs too, without an entry. With `global_user_ids`, a user's id
    means the same person under every tenant; otherwise it is refused under any tenant but its first.

    `processes` is from 1 to 256, and more than one needs a store that processes share. Agent number n runs in process n
    modulo `processes`. The `count` of `task_processes` is divided among them, with at least one each. Concurrent runs
    need separate `state` folders.

    `until` applies to `converge run`, and to `app.run()` without arguments. A machine that starts after that agent has
    finished takes part in the next job.
    """

    processes: int = field(default=1, validator=[validators.ge(1), validators.le(256)])
    until: str | None = None
    only: list[str] = field(factory=list)
    dashboard: bool | str = False
    release_interval_sec: float = field(default=1.0, validator=validators.gt(0))
    state: Path = Path(".converge")
    executor: str | dict[str, object] = "standard"
    handlers: list[str | dict[str, object]] = field(factory=list)
    grace_sec: float | None = field(
        default=None, validator=validators.optional([validators.ge(0), validators.le(86_400)])
    )
    task_processes: TaskProcesses = field(factory=TaskProcesses)
    app: str | None = None
    global_user_ids: bool = False


@frozen(kw_only=True)
class PluginsConfig:
    """`[plugins]`: the `disabled` plugins (distributions, or `kind:name`), and lifecycle listeners.

    An entry of `hooks` is the name of a plugin, or a `use` table with its options; they are called in this order.
    An `App` can also give the listener itself.
    """

    disabled: list[str] = field(factory=list)
    hooks: list[object] = field(factory=list)


@frozen(kw_only=True)
class HttpConfig:
    """`[http]`: serve `/health`, `/ready` and `/metrics` at `listen`, which is `HOST:PORT`.

    `public` allows an address that other machines can reach. `token = { env = "NAME" }` turns the task API on; only a
    run reads the variable.
    """

    listen: str | None = None
    public: bool = False
    token: str | dict[str, object] | None = field(default=None, repr=False)

    @property
    def _is_used(self) -> bool:
        return self.listen is not None or self.token is not None


class _NotGiven(str):
    """The default of a key. It is equal to the same text in a file, but can be told from it."""

    __slots__ = ()


@frozen(kw_only=True)
class LogConfig:
    """`[log]`: the lowest `level` that is logged, as lines of text or of JSON, on standard error or in `file`.

    For a key that is left out, the logging that the program has set up holds.
    """

    level: Literal["debug", "info", "warning", "error"] = _NotGiven("warning")  # type: ignore[assignment]  # a str
    format: Literal["text", "json"] = _NotGiven("text")  # type: ignore[assignment]  # as above
    file: Path | None = None


@frozen(kw_only=True)
class ApprovalsConfig:
    """`[approvals]`: the decisions that need approval by a person, and how long they wait for it, in seconds.

    An entry of `needed_for` is the name of a decision's class, or `"InvokeTool:NAME"`. The `approvals` of an
    `[[agents]]` entry override these, key by key. See `ApprovalPolicy`.

    A tool in `[approvals]` may belong to any agent on the host, but a tool in one agent's `approvals` must belong to
    that agent. `optional_tools` lists the tools that may be missing. An entry for a class also covers its subclasses.
    """

    needed_for: list[str] = field(factory=list)
    timeout_sec: float = 86_400.0
    needs: int = 1
    optional_tools: list[str] = field(factory=list)


@frozen(kw_only=True)
class PoolConfig:
    """`[[pools]]`: `admission`, `governance` and `trust` are plugin names or `use` tables.

    `limits` apply to all members together.
    """

    id: str = field(validator=validators.min_len(1))
    topics: list[str] = field(factory=list)
    admission: str | dict[str, object] | None = None
    governance: str | dict[str, object] | None = None
    trust: str | dict[str, object] | None = None
    trust_threshold: float = 0.0
    limits: Limits | None = None


@frozen(kw_only=True)
class AgentConfig:
    """`[[agents]]`: `count` agents of one kind.

    `driver` is the user's `class` (`module:Class`), the `function` whose tasks they do (`module:function`), or the
    plugin that they `use`, as `kind` says. For a function, `count` defaults to one per process. `options` is a table,
    or the name of a top-level table that several agents share; other keys of the entry are options, too. `executor`
    replaces that of `[run]`; `tools` are names of tool plugins, or `use` tables. `name` is for keys, logs and `until`;
    by default the class or plugin name in lower case. With `identity = "deployment"` the agent keeps its key and its
    name however it is started; with `"machine"` also, but each machine's copy is an agent of its own.

    A module is found in the folder of the file, or installed. A key of the entry overrides the same key in `options`;
    your own class declares its options as `converge_options`. Each agent joins the `pools` with these ids. `limits`
    replaces `[limits]`, and `limits = {}` removes them. `approvals` overrides keys of `[approvals]`.

    With a `count` above 1, the copies of `van` are named `van-1`, `van-2` and so on. If another agent's `handoffs` name
    this entry, and it lists `capabilities`, its `name` must be one of them.

    `capabilities` are added to those that the agent declares. The default is its `name`, unless it is a `function` or
    another entry lists that name. In a pool, an entry with its name among them also takes the tasks for its numbered
    agents, such as `van-2`.

    `count` is at most 10,000. Each agent has its own key, `<state>/keys/<name>-<n>.pem`, made once with mode 0600. A
    key or key folder is refused if another user than root owns it or may write to it.
    """

    name: str
    driver: str
    kind: Literal["class", "function", "use"]
    count: int = field(default=1, validator=[validators.ge(1), validators.le(10_000)])
    pools: list[str] = field(factory=list)
    capabilities: list[str] = field(factory=list)
    approvals: ApprovalsConfig | None = None
    executor: str | dict[str, object] | None = None
    tools: list[str | dict[str, object]] = field(factory=list)
    limits: Limits | None = None
    identity: Literal["deployment", "machine"] | None = None
    options: dict[str, object] = field(factory=dict)
    place: str = ""


@frozen(kw_only=True)
class Config:
    """A whole configuration. Relative paths in it are relative to `folder`, that of the file.

    `transport` is None when none is named. `agents_elsewhere` are the entries that `[run] only` leaves to other hosts.
    `features` has the table of each feature that has one here, by name.
    """

    store: dict[str, object] = field(factory=lambda: {"use": "memory"})
    transport: dict[str, object] | None = None
    run: RunConfig = field(factory=RunConfig)
    plugins: PluginsConfig = field(factory=PluginsConfig)
    http: HttpConfig = field(factory=HttpConfig)
    log: LogConfig = field(factory=LogConfig)
    retention: Retention | None = None
    approvals: ApprovalsConfig = field(factory=ApprovalsConfig)
    limits: Limits = field(factory=Limits)
    pools: list[PoolConfig] = field(factory=list)
    agents: list[AgentConfig] = field(factory=list)
    agents_elsewhere: list[AgentConfig] = field(factory=list)
    file: Path = Path("converge.toml")
    features: dict[str, dict[str, object]] = field(factory=dict)

    @property
    def folder(self) -> Path:
        """The folder of the file."""
        return self.file.parent

    @property
    def state(self) -> Path:
        """The folder for keys and the lock of the run."""
        return self.folder / self.run.state

    def place(self, path: str) -> str:
        """Return a place in this configuration, for error texts."""
        return f"{self.file.name} {path}"


def load_config(path: str | Path, settings: Iterable[str] = (), environment: Mapping[str, str] | None = None) -> Config:
    """Load the config file at `path`, then apply `environment` (default: `os.environ`) and `settings`.

    A program (`*.py`) uses the `converge.toml` beside it, if there is one, except for agents and pools, which must come
    from `settings`. Raises `ConfigError` with the location of the error, and `FileNotFoundError`.
    """
    file = Path(path).absolute()
    data = _tables_for_program(file) if file.suffix == ".py" else _read(file, path)
    added = _override(data, settings, os.environ if environment is None else environment)
    _check_tables(file, data, added)
    return _config(file, data, has_all_agents=False)


def _override(data: _Table, settings: Iterable[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Apply the overrides to `data`. Return the tables that they have added, with the override that did."""
    added: dict[str, str] = {}
    for source, keys, text in _parse_overrides(settings, environment):
        table_name = keys[0]
        if table_name not in data:
            added[table_name] = source
        _set_at_path(data, keys, _parse_value(text, source), source)
    return added


def _read(file: Path, path: str | Path) -> _Table:
    """Return the tables of a TOML file. `path` is how the user has named it, for error texts."""
    try:
        return tomllib.loads(read_text(file, name="the file"))
    except FileNotFoundError:
        raise FileNotFoundError(errno.ENOENT, "config file not found", str(path)) from None
    except OSError as error:
        raise ConfigError(str(path), f"it cannot be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise ConfigError(file.name, f"invalid TOML: {error}{_advice_on(error)}") from None


def _advice_on(error: Exception) -> str:
    """Return the likely cause of an error in TOML that its author cannot see, or ""."""
    if str(error).startswith(("Invalid hex value", "Unescaped '\\'")):
        return r"; if that is a Windows path, put it in single quotes: 'C:\data'"
    if isinstance(error, tomllib.TOMLDecodeError) and error.doc.startswith(_NO_BREAK_SPACES, error.pos):
        return "; that is a no-break space, as in text from a web page, so type a plain space in its place"
    return ""


def _tables_for_program(file: Path) -> _Table:
    """Return a program's config tables. By default it gets the store transport and its own state folder."""
    beside = file.with_name("converge.toml")
    data = _read(beside, beside) if beside.exists() else {}
    kept = {*_TABLES, *_feature_tables(beside, data)} - {"agents", "pools"}
    data = {key: table for key, table in data.items() if key in kept}
    data.setdefault("transport", {"use": "store"})
    if isinstance(run := data.setdefault("run", {}), dict):
        for key in ("app", "until", "only"):  # they name agents of that file
            run.pop(key, None)
        run.setdefault("state", f".converge/{file.stem}")
    return data


def _parse_overrides(settings: Iterable[str], environment: Mapping[str, str]) -> Iterable[tuple[str, list[str], str]]:
    """Yield each override as its name for error texts, the keys of its path, and the text of its value."""
    for name in sorted(environment):
        if name.startswith(_ENVIRONMENT) and "__" in name:
            keys = name.removeprefix(_ENVIRONMENT).lower().split("__")
            if not all(keys):
                raise ConfigError(name, f"a variable is written {_ENVIRONMENT}TABLE__KEY=value")
            yield name, keys, environment[name]
    for setting in settings:
        key, equals, text = setting.partition("=")
        if not equals or not all(key.split(".")):
            raise ConfigError(f"--set {setting}", "a setting is written table.key=value")
        yield f"--set {setting:.200}", key.split("."), text


def _parse_value(text: str, source: str) -> object:
    """Return `text` as a TOML value if it is exactly one, and otherwise as it is."""
    try:
        table = tomllib.loads(f"value = {text}")
    except tomllib.TOMLDecodeError:
        return text
    except (ValueError, RecursionError) as error:
        raise ConfigError(source, f"invalid TOML: {error}") from None
    return table["value"] if len(table) == 1 else text


def _set_at_path(data: _Table, keys: list[str], value: object, source: str) -> None:
    """Set `value` at the path `keys` in `data`, and create missing tables on the way. `source` is for error texts."""
    if len(keys) > MAX_DEPTH:
        raise ConfigError(source[:200], f"nested deeper than {MAX_DEPTH}")
    *parent_keys, last_key = keys
    parent: Any = data
    for key in parent_keys:
        if isinstance(parent, dict):
            parent.setdefault(key, {})
        parent = parent[_subscript_in(parent, key, source)]
    parent[_subscript_in(parent, last_key, source)] = value


def _subscript_in(parent: object, key: str, source: str) -> str | int:
    """Return `key` for a table, or the index that it stands for in a list. Raises `ConfigError` if it fits neither."""
    if isinstance(parent, dict):
        return key
    if not isinstance(parent, list):
        raise ConfigError(source, f"cannot set {key!r}: its parent is not a table")
    if not key.isdecimal() or int(key) >= len(parent):
        raise ConfigError(source, f"{key!r} is not the number of an entry; there are {len(parent)}, counted from 0")
    return int(key)


def _check_tables(file: Path, data: _Table, added: Mapping[str, str]) -> None:
    """Raise `ConfigError` for an unknown table. `added` has the override that has added a table, by its name."""
    features = _feature_tables(file, data)
    for key in _other_tables(file, data):
        if key not in features:
            by = f" (set by {added[key]})" if key in added else ""
            installed = [plugin.name for plugin in default_manager().list("feature") if not is_built_in_feature(plugin)]
            raise ConfigError(
                f"{file.name} [{key}]",
                f"unknown table{by}; the tables are {', '.join(_TABLES)}, those of installed features, and those "
                f'that agents name as their options (options = "{key}").{did_you_mean(key, [*_TABLES, *installed])}',
            )


def _other_tables(file: Path, data: _Table) -> list[str]:
    """Return the names of the tables that are neither Converge's own nor the options of an agent."""
    shared = [entry.get("options") for entry in _entries(file, data, "agents")]
    return [key for key in data if key not in _TABLES and key not in shared]


def _feature_tables(file: Path, data: _Table) -> dict[str, _Table]:
    """Return the tables of installed features, which are imported. A run checks the options in them."""
    tables = {}
    for name in _other_tables(file, data):
        try:
            has_table = find_feature(default_manager(), name).options is not None
        except PluginError as error:
            if isinstance(error, PluginUnknown) and not error.disabled:
                continue  # no feature has this name, which `_check_tables` reports
            raise ConfigError(f"{file.name} [{name}]", str(error)) from error
        if not has_table:
            continue
        if not isinstance(data[name], dict):
            raise ConfigError(f"{file.name} [{name}]", "it must be a table")
        tables[name] = data[name]
    return tables


def _config(file: Path, data: _Table, *, has_all_agents: bool = True) -> Config:
    """Check the tables in `data`, and return them as a `Config`.

    Without `has_all_agents`, the program of `[run] app` is not imported yet, so `[run] only` may name unknown agents.
    """
    run: RunConfig = _structure_table(file, RunConfig, data.get("run", {}), "[run]")
    agents = {agent.name: agent for agent in _parse_agents(file, data, run.processes)}
    are_all_known = has_all_agents or run.app is None
    for name in run.only:
        if are_all_known and name not in agents:
            text = f"no agent is named {name!r}; the agents are {', '.join(agents)}.{did_you_mean(name, agents)}"
            raise ConfigError(f"{file.name} [run] only", text)
    here = run.only or agents
    plugins: PluginsConfig = _structure_table(file, PluginsConfig, data.get("plugins", {}), "[plugins]")
    return Config(
        file=file,
        store=_plugin_table(file, data, "store", "memory"),
        transport=_plugin_table(file, data, "transport", "local") if "transport" in data else None,
        run=run,
        plugins=plugins,
        http=_structure_table(file, HttpConfig, data.get("http", {}), "[http]"),
        log=_structure_table(file, LogConfig, data.get("log", {}), "[log]"),
        retention=_parse_retention(file, data["retention"], plugins) if "retention" in data else None,
        approvals=_structure_table(file, ApprovalsConfig, data.get("approvals", {}), "[approvals]"),
        limits=_structure_table(file, Limits, data.get("limits", {}), "[limits]"),
        pools=_parse_pools(file, data),
        agents=[agent for name, agent in agents.items() if name in here],
        agents_elsewhere=[agent for name, agent in agents.items() if name not in here],
        features=_feature_tables(file, data),
    )


def _parse_retention(file: Path, table: object, plugins: PluginsConfig) -> Retention:
    """Return `[retention]`. Features can add options to it, and are imported only if the table has an unknown one."""
    kind: type = Retention
    unknown_options = table.keys() - fields_dict(Retention).keys() if isinstance(table, dict) else ()
    if unknown_options:
        manager = default_manager().copy()
        manager.disable(plugins.disabled, source=f"{file.name} [plugins] disabled")
        kind = _retention_with(record_kinds(manager))
    retention: Retention = _structure_table(file, kind, table, "[retention]")
    return retention


def _entries(file: Path, data: _Table, key: str) -> list[_Table]:
    entries = data.get(key, [])
    if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        raise ConfigError(f"{file.name} {key}", f"write it as tables: [[{key}]]")
    return entries


def _plugin_table(file: Path, data: _Table, key: str, default: str) -> dict[str, object]:
    table = data.get(key, {"use": default})
    if not isinstance(table, dict) or not isinstance(table.get("use"), str):
        raise ConfigError(f"{file.name} [{key}]", f'it needs the name of a plugin: use = "{default}"')
    return table


def _parse_pools(file: Path, data: _Table) -> list[PoolConfig]:
    pools: dict[str, PoolConfig] = {}
    for index, entry in enumerate(_entries(file, data, "pools")):
        pool: PoolConfig = _structure_table(file, PoolConfig, entry, f"[[pools]] {index}")
        if pool.id in pools:
            raise ConfigError(
                f"{file.name} [[pools]] {index}", f"another entry has the id {pool.id!r}; choose a different one"
            )
        pools[pool.id] = pool
    return list(pools.values())


def _parse_agents(file: Path, data: _Table, processes: int) -> list[AgentConfig]:
    """Return the `[[agents]]` entries. Raises `ConfigError` if two of them would use the same name."""
    agents: list[AgentConfig] = []
    taken: set[str] = set()  # entry names, and those of single agents, such as auditor-1
    for index, entry in enumerate(_entries(file, data, "agents")):
        if "function" in entry:
            entry = {"count": processes, **entry}  # by default, one worker in each process
        agent = _parse_agent(file, data, entry, f"{file.name} [[agents]] {index}")
        numbered = [f"{agent.name}-{number}" for number in range(1, agent.count + 1)] if agent.count > 1 else []
        for name in (agent.name, *numbered):
            if name in taken:
                raise ConfigError(agent.place, f"another entry has an agent {name!r} already; set a different name")
            taken.add(name)
        agents.append(agent)
    return agents


def _parse_agent(file: Path, data: _Table, entry: _Table, place: str) -> AgentConfig:
    """Return one `[[agents]]` entry of `data`. `place` is where it stands, for error texts."""
    kind, driver = _driver_of(entry, place)
    options = _options_of(entry, data, place)
    fields: _Table = {key: entry[key] for key in _AGENT_FIELDS if key in entry}
    fields.setdefault("name", driver.rpartition(":")[2].lower())
    if isinstance(own := fields.get("approvals"), dict):  # `{ needs = 2 }` must not switch the rules off
        common = data.get("approvals", {})
        _structure_table(file, ApprovalsConfig, common, "[approvals]")  # so that an error names the right table
        fields["approvals"] = common | own
    table: _Table = {**fields, "driver": driver, "kind": kind, "options": options, "place": place}
    agent: AgentConfig = _structure_table(file, AgentConfig, table, place.removeprefix(file.name).strip())
    if not agent.name or set(agent.name) & set("/\\\0"):
        raise ConfigError(f"{place} name", f"{agent.name!r} cannot be part of a file name")
    return agent


def _driver_of(entry: _Table, place: str) -> tuple[str, str]:
    """Return which of the keys `class`, `function` and `use` an `[[agents]]` entry has, and the value of that key."""
    kinds = [kind for kind in _DRIVERS if kind in entry]
    if len(kinds) != 1:
        text = 'it needs one of class = "module:Class", function = "module:function" and use = "plugin"'
        raise ConfigError(place, text)
    (kind,) = kinds
    driver = entry[kind]
    if kind != "use" and not _is_import_name(driver):
        example = "module:Class" if kind == "class" else "module:function"
        raise ConfigError(f"{place} {kind}", f'write "{example}", not {driver!r}')
    if not isinstance(driver, str) or not driver:
        raise ConfigError(f"{place} use", f"it is the name of a plugin, not {driver!r}")
    return kind, driver


def _options_of(entry: _Table, data: _Table, place: str) -> _Table:
    """Return the `options` of an `[[agents]]` entry, which are a table or the name of one in `data`."""
    options = entry.get("options", {})
    if isinstance(options, str):
        if not isinstance(data.get(options), dict):
            raise ConfigError(f"{place} options", f"there is no table [{options}]")
        options = data[options]
    if not isinstance(options, dict):
        raise ConfigError(f"{place} options", f"it is a table, or the name of one, not {options!r}")
    if "use" in options:
        raise ConfigError(f"{place} options", "use is not an option; the entry itself says what it uses")
    inline = {key: value for key, value in entry.items() if key not in _AGENT_KEYS}  # its other keys are options too
    return options | inline


def _is_import_name(value: object) -> bool:
    if not isinstance(value, str):
        return False
    module, colon, name = value.partition(":")
    return bool(colon) and name.isidentifier() and all(part.isidentifier() for part in module.split("."))


def _structure_table(file: Path, kind: type, table: object, place: str) -> Any:  # noqa: ANN401  # an instance of `kind`
    if not isinstance(table, dict):
        raise ConfigError(f"{file.name} {place}", "it must be a table")
    try:
        return structure(kind, table, _no_plugin)
    except InvalidOptions as invalid:
        texts = [f"{path} {text}".strip() for path, text in invalid.problems]
        raise ConfigError(f"{file.name} {place}", "; ".join(texts)) from None


def _no_plugin(kind: str, table: object) -> object:
    raise PluginError(kind, str(table))
