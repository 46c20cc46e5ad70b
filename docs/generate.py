"""A Sphinx extension that writes the reference from the code, into `reference/generated`."""

import ast
import importlib
import inspect
import json
import re
import textwrap
import tomllib
from collections import defaultdict
from enum import Enum
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any
lazy from collections.abc import Iterable, Iterator

import attrs

from converge.application import config
from converge.application._http.task_api import _openapi
from converge.coordination.retention import Retention
from converge.plugins import default_manager
from converge.policy.limits import Limit, Limits

ROOT = Path(__file__).parents[1]
SOURCES = {
    ".".join(file.relative_to(source).with_suffix("").parts).removesuffix(".__init__"): file
    for source in ROOT.glob("converge-*/src")
    for file in source.rglob("*.py")
}
MODULES = sorted(name for name in SOURCES if "._" not in name)
METRICS: dict[str, dict[str, str]] = tomllib.loads((ROOT / "docs/reference/metrics.toml").read_text())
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
# What the site adds to these pages. In their own files, a repository's viewer would show it as code.
_DIRECTIVES = {
    "reference/api": ".. toctree::\n   :maxdepth: 1\n   :glob:\n\n   generated/*",
    "reference/cli": ".. click:: converge.cli.main:cli\n   :prog: converge\n   :nested: full",
    "reference/http-api": ".. include:: generated/http.inc",
    "reference/metrics": ".. include:: generated/metrics.inc",
    "reference/options": ".. include:: generated/options.inc",
}


def exports(module: str) -> dict[str, Any]:
    """The public names of a module, with their values."""
    imported = importlib.import_module(module)
    return {name: getattr(imported, name) for name in getattr(imported, "__all__", ())}


def is_definition(value: object) -> bool:
    """Whether this is one of our classes or functions, rather than a constant or a type alias."""
    return (inspect.isclass(value) or inspect.isroutine(value)) and value.__module__ in SOURCES


@cache
def _parse(module: str) -> ast.Module:
    return ast.parse(SOURCES[module].read_text())


def constant_docstring(module: str, name: str) -> str:
    """The string below the assignment of a constant, following imports; empty if there is none."""
    for pair in pairwise(_parse(module).body):
        match pair:
            case (
                ast.Assign([ast.Name(found)]) | ast.AnnAssign(ast.Name(found)) | ast.TypeAlias(ast.Name(found)),
                ast.Expr(ast.Constant(str(text))),
            ) if found == name:
                return inspect.cleandoc(text)
    for node in ast.walk(_parse(module)):
        match node:
            case ast.ImportFrom(str(origin), aliases) if origin in SOURCES and name in [each.name for each in aliases]:
                return constant_docstring(origin, name)
            case ast.FunctionDef(found) if found == name:  # a decorator has turned it into an object
                return ast.get_docstring(node) or ""
    return ""


def option_classes() -> dict[str, type]:
    """The classes behind the tables of a config file and the options of our plugins, by heading."""
    found, plugins = dict(TABLES), default_manager()
    for plugin in plugins.list():
        if plugin.target.startswith("converge."):
            options = getattr(plugins.find(plugin.kind, plugin.name), "converge_options", None)
            if options is not None and attrs.fields(options):
                found[f'{plugin.kind} "{plugin.name}"'] = options
    return found


def keys(options: type) -> list[attrs.Attribute[object]]:
    """The fields that a user can write in a config file."""
    derived = ("driver", "kind", "name", "place") if options is config.AgentConfig else ()
    return [field for field in attrs.fields(options) if field.init and field.name not in derived]


def _heading(text: str, line: str = "-") -> str:
    return f"{text}\n{line * len(text)}"


def _table(header: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    body = "\n".join("   * - " + "\n     - ".join(row) for row in [header, *rows])
    return f".. list-table::\n   :header-rows: 1\n\n{body}"


def _default(value: object) -> str:
    if value is attrs.NOTHING:
        return "required"
    if getattr(value, "takes_self", False):
        return "see above"
    value = getattr(value, "factory", lambda: value)()
    if value is None:
        return "not set"
    return f"``{json.dumps(value, default=lambda v: attrs.asdict(v) if attrs.has(type(v)) else str(v))}``"


def _options() -> Iterator[str]:
    for title, options in option_classes().items():
        yield _heading(f"``{title}``")
        yield inspect.getdoc(options) or ""
        rows = []
        for field in keys(options):
            hint = field.type.__name__ if inspect.isclass(field.type) else str(field.type)
            hint = re.sub(r"\b([a-z_]+\.)+", "", hint)  # without module names
            rows.append((f"`{field.name}`", f"`{hint}`", _default(field.default)))
        yield _table(("key", "type", "default"), rows)


def _http() -> Iterator[str]:
    api = _openapi()
    for path, methods in api["paths"].items():
        for method, operation in methods.items():
            yield _heading(f"``{method.upper()} {path}``")
            yield f"{operation['summary']}."
            rows = [(f"`{each['name']}`", each["in"], each["description"]) for each in operation["parameters"]]
            if body := operation.get("requestBody"):
                rows.append(("JSON", "body", body["description"]))
            yield _table(("parameter", "in", "meaning"), rows)
            responses = sorted((status, each["description"]) for status, each in operation["responses"].items())
            yield _table(("status", "meaning"), responses)
    for name, schema in api["components"]["schemas"].items():
        yield _heading(f"The {name} object")
        rows = []
        for key, field in schema["properties"].items():
            kind = field.get("enum") or field.get("type", "any")
            rows.append((f"`{key}`", kind if isinstance(kind, str) else ", ".join(kind), field.get("description", "")))
        yield _table(("field", "type", "notes"), rows)


def _metrics() -> Iterator[str]:
    for title, group in METRICS.items():
        yield _heading(title)
        for series, description in group.items():
            kind = "Counter" if series.partition("{")[0].endswith("_total") else "Gauge"
            yield f"`{series}`\n   *{kind}.* {description}"


def _module(module: str, exporters: dict[int, list[str]]) -> Iterator[str]:
    yield _heading(module, "=")
    yield f".. automodule:: {module}"
    elsewhere = []
    for name, value in exports(module).items():
        if not is_definition(value):
            shown = f"\n   :value: {value!r}" if isinstance(value, int | float | str) else ""
            yield f".. py:data:: {name}{shown}"
            yield textwrap.indent(constant_docstring(module, name), "   ")
            continue
        # A name that several modules export is described once, and linked from the others.
        home = value.__module__ if value.__module__ in exporters[id(value)] else exporters[id(value)][0]
        if home != module:
            elsewhere.append(f":py:obj:`~{home}.{name}`")
        elif inspect.isclass(value):
            has_private_base = any(is_definition(base) and id(base) not in exporters for base in value.__bases__)
            flags = {
                "members": True,
                "undoc-members": issubclass(value, Enum),
                "inherited-members": has_private_base and not issubclass(value, Exception),
                "show-inheritance": not has_private_base and value.__bases__ != (object,),
            }
            # Sphinx reads defaults from the source, and fails on a signature that is computed.
            signature = inspect.signature(value) if hasattr(value.__init__, "__signature__") else ""
            options = "".join(f"\n   :{flag}:" for flag, is_set in flags.items() if is_set)
            yield f".. autoclass:: {name}{signature}{options}"
        else:
            yield f".. autofunction:: {name}"
    if elsewhere:
        yield f"Also exports {', '.join(elsewhere)}."


def _convert_examples(_app: object, _what: str, _name: str, _obj: object, _options: object, lines: list[str]) -> None:
    """Turn fenced blocks and example classes in a docstring into reStructuredText."""

    def convert(match: re.Match[str]) -> str:
        return f".. code-block:: {match[1] or 'python'}\n\n{textwrap.indent(match[2] or match[0], '   ')}\n"

    example = r"(?m)^```(\w*)\n((?:.*\n)*?)```|^ *class \w+\(.*\):.*\n(?:(?: .*)?\n)*"
    lines[:] = re.sub(example, convert, "\n".join(lines) + "\n").splitlines()


def _spell_parameter_specs(*event: Any) -> tuple[str | None, str | None]:
    """Write `P.args` and `Callable[P, R]` as in the source. From a hint, Sphinx makes `~P` and `Callable[[P], R]`."""

    def spell(text: str | None) -> str | None:
        if text is None:
            return None
        text = re.sub(r"(\*(args|kwargs)): ~typing\.~P\b", r"\1: P.\2", text)
        return re.sub(r"Callable\[(\[~?P\]|~P), \+?", "Callable[P, ", text)

    *_, parameters, result = event
    return spell(parameters), spell(result)


def _add_generated_part(_app: object, page: str, source: list[str]) -> None:
    if page in _DIRECTIVES:
        source[0] += f"\n```{{eval-rst}}\n{_DIRECTIVES[page]}\n```\n"


def setup(app: Any) -> dict[str, bool]:  # noqa: ANN401  # only `make docs` installs Sphinx
    """Write the pages before Sphinx looks for them."""
    app.connect("autodoc-process-docstring", _convert_examples)
    app.connect("autodoc-process-signature", _spell_parameter_specs)
    app.connect("source-read", _add_generated_part)
    exporters = defaultdict(list)
    for module in MODULES:
        for value in exports(module).values():
            exporters[id(value)].append(module)
    pages = {f"{module}.rst": _module(module, exporters) for module in MODULES}
    pages |= {"options.inc": _options(), "http.inc": _http(), "metrics.inc": _metrics()}
    folder = ROOT / "docs/reference/generated"
    folder.mkdir(exist_ok=True)
    for file in folder.iterdir():
        if file.name not in pages:
            file.unlink()
    for name, paragraphs in pages.items():
        file = folder / name
        text = "\n\n".join(paragraphs) + "\n"
        # The build of the Markdown pages comes here too, and would read each rewritten file again.
        if not file.exists() or file.read_text("utf-8") != text:
            file.write_text(text, encoding="utf-8")
    return {"parallel_read_safe": True}
