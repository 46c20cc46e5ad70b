"""What the installed Converge offers besides Python names. Each function yields entries of a snapshot."""

import importlib
import inspect
import re
import sys
import tomllib
import typing
from contextlib import suppress

import attrs
import click

from converge.cli.main import cli
from converge.observability.metrics import MetricsCollector
from converge.plugins import KINDS, PluginManager, default_manager, hookimpl


def keys_of(options, prefix):
    """The keys of a table that is read into the attrs class `options`, with those of the tables in it."""
    for field in attrs.fields(options):
        if field.init:
            yield f"{prefix}{field.alias}"
    for name, hint in typing.get_type_hints(options).items():
        for table in tables_in(hint):
            yield from keys_of(table, f"{prefix}{name}.")


def tables_in(hint):
    if inspect.isclass(hint) and attrs.has(hint):
        yield hint
    for argument in typing.get_args(hint):
        yield from tables_in(argument)


def config_keys():
    try:
        from converge.application.config import Config
    except ModuleNotFoundError:  # the first release
        from converge.runtime.config import Config
    for key in keys_of(Config, ""):
        if not re.fullmatch(
            r"file|agents_elsewhere.*|agents\.(driver|is_class|kind|place)", key
        ):  # derived, not written
            yield f"config {key}"


def plugins():
    manager = default_manager()
    for plugin in manager.list():
        if plugin.target.startswith("converge."):
            yield f"plugin {plugin.kind}:{plugin.name}"
            if options := getattr(manager.find(plugin.kind, plugin.name), "converge_options", None):
                yield from keys_of(options, f"option {plugin.kind}:{plugin.name}.")
    for kind in KINDS:
        yield f"plugin-kind {kind}"


def hooks():
    """Every hook and its arguments. The classes that specify them may be in any module."""

    class Finder:
        @hookimpl
        def converge_find_store(self, name): ...

    PluginManager().register(Finder())  # the specifications are imported on first use
    with suppress(ModuleNotFoundError):  # the first release has them elsewhere
        importlib.import_module("converge.runtime.lifecycle")
    modules = [module for name, module in list(sys.modules.items()) if module and name.startswith("converge.")]
    for specs in {value for module in modules for name, value in vars(module).items() if name.endswith("Specs")}:
        for name in dir(specs):
            if name.startswith("converge_"):
                yield f"hook {name}"
                for argument in inspect.signature(getattr(specs, name)).parameters.keys() - {"self"}:
                    yield f"hook {name}.{argument}"


def commands(command=cli, path="converge", parent=None):
    context = click.Context(command, parent, **command.context_settings)
    yield f"command {path}"
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    for parameter in command.get_params(context):
        if parameter in arguments:
            spellings = [f"<{arguments.index(parameter) + 1}>"]
        elif "--help" in parameter.opts:  # click caches this option, and another test may have run the command alone
            spellings = command.get_help_option_names(context)
        else:
            spellings = [*parameter.opts, *parameter.secondary_opts]
        choices = [f"{spellings[0]}={choice}" for choice in getattr(parameter.type, "choices", ())]
        for spelling in spellings + choices:
            yield f"flag {path} {spelling}"
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), f"{path} {name}", context)


def metrics(source):
    """The documented metrics and their labels. A test in tests/docs compares their names with the code."""
    reference = source / "docs/reference/metrics.toml"
    if reference.exists():
        found = [series for group in tomllib.loads(reference.read_text("utf-8")).values() for series in group]
    else:  # the first release
        found = re.findall(r"`(converge_\w+)`", (source / "docs/observability.md").read_text("utf-8"))
        llm = "".join(file.read_text("utf-8") for file in source.glob("converge-llm/src/**/*.py"))
        found += [f"converge_llm_{name}_total" for name in re.findall(r'counts\.add\("(\w+)"', llm)]
        found += [f"converge_otel_spans_{result}_total" for result in ("exported", "dropped", "failed")]
    collector = MetricsCollector()
    for series in found:
        collector.inc(series.partition("{")[0])
    found += [family.name for family in collector.collect()]  # it adds deprecated names to their successors
    for series in found:
        name, *labels = re.findall(r"\w+", series)
        yield f"metric {name}"
        for label in labels:
            yield f"metric {name}.{label}"


def interfaces(source):
    yield from (*config_keys(), *plugins(), *hooks(), *commands(), *metrics(source))
