"""Writes the keys of a config file and the options of our plugins, with their types and defaults."""

import json
import pkgutil
from pathlib import PurePath
lazy from collections.abc import Iterator

import attrs

from converge.application import config
from converge.coordination.retention import Retention
from converge.plugins._installed import GROUPS
from converge.policy.limits import Limit, Limits
from docs.generate.markdown import anchor_of, page, table
from docs.generate.signatures import hint_of
from docs.generate.source import Definition, entry_points, find, lineage, members_of

TABLES: dict[str, type] = {
    "[run]": config.RunConfig,
    "[run.task_processes]": config.TaskProcesses,
    "[plugins]": config.PluginsConfig,
    "[http]": config.HttpConfig,
    "[log]": config.LogConfig,
    "[retention]": Retention,
    "[approvals]": config.ApprovalsConfig,
    "[limits]": Limits,
    "[limits.NAME]": Limit,
    "[[pools]]": config.PoolConfig,
    "[[agents]]": config.AgentConfig,
}
_INTRODUCTION = (
    "These are all keys of [`converge.toml`](configuration.md). "
    "A plugin's options go in the same table as its `use` key."
)


def option_classes() -> dict[str, type]:
    """Return the classes behind the tables of a config file and the options of our plugins, by heading."""
    found = dict(TABLES)
    for kind, group in GROUPS.items():
        for name, target in entry_points(group).items():
            options = getattr(pkgutil.resolve_name(target), "converge_options", None)
            if options is not None and attrs.fields(options):
                # A feature has a table of its own name.
                found[f"[{name}]" if kind == "feature" else f'{kind} "{name}"'] = options
    return found


def keys(options: type) -> list[attrs.Attribute[object]]:
    """Return the fields that a user can write in a config file."""
    derived = ("driver", "kind", "name", "place") if options is config.AgentConfig else ()
    return [field for field in attrs.fields(options) if field.init and field.name not in derived]


def _default(value: object) -> str:
    if value is attrs.NOTHING:
        return "required"
    if getattr(value, "takes_self", False):
        return "see above"
    value = getattr(value, "factory", lambda: value)()
    if value is None:
        return "not set"
    return f"`{json.dumps(value, default=_as_json)}`"


def _as_json(value: object) -> object:
    if attrs.has(type(value)):
        return attrs.asdict(value)
    if isinstance(value, PurePath):
        return value.as_posix()
    if isinstance(value, frozenset | set):
        return sorted(value)
    # `str` could give an address, which differs in each run.
    raise TypeError(f"say in {__name__} how a config file spells the default {value!r}")


def _option_blocks(options: type) -> Iterator[str]:
    cls = find(options.__module__, options.__name__)
    members: dict[str, Definition] = {}
    for ancestor in reversed(lineage(cls)):
        members |= members_of(ancestor)
    rows = []
    for key in keys(options):
        hint = hint_of(members[key.name].node.annotation)
        rows.append((f"`{key.name}`", f"`{hint}`", _default(key.default), members[key.name].docstring))
    yield cls.docstring
    has_notes = any(row[-1] for row in rows)
    header = ["key", "type", "default", "notes"] if has_notes else ["key", "type", "default"]
    yield table(header, [row[: len(header)] for row in rows])


def _blocks() -> Iterator[str]:
    yield _INTRODUCTION
    first_titles: dict[type, str] = {}
    for title, options in option_classes().items():
        yield f"## `{title}`"
        first = first_titles.setdefault(options, title)
        if first == title:
            yield from _option_blocks(options)
        else:
            yield f"It has the options of [`{first}`](#{anchor_of(first)})."


def render() -> str:
    """Return the text of the page."""
    return page("Configuration keys and plugin options", "the classes of the options", _blocks())
