"""Every public name, option and command is documented."""

import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from converge.application.config import _TABLES
from converge.cli.main import cli
from docs import generate, limits_page
from docs.generate import ROOT
from tests.docs.reader import MANUAL

PROSE = "\n".join(page.read_text() for page in MANUAL)


def commands(command: click.Command = cli, path: str = "converge") -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if (found := command.get_command(context, name)) and not found.hidden:
                yield from commands(found, f"{path} {name}")


def test_every_public_name_has_a_docstring() -> None:
    missing = [
        f"{module}.{name}"
        for module in generate.MODULES
        for name, value in generate.exports(module).items()
        if not (value.__doc__ if generate.is_definition(value) else generate.constant_docstring(module, name))
    ]
    assert missing == []


def test_every_public_method_has_a_docstring_or_inherits_one() -> None:
    missing = {
        f"{value.__module__}.{value.__name__}.{name}"
        for module in generate.MODULES
        for value in generate.exports(module).values()
        if generate.is_definition(value) and inspect.isclass(value)
        for name, member in vars(value).items()
        if inspect.isfunction(member) or isinstance(member, property | classmethod | staticmethod)
        if not name.startswith(("_", "test_")) and not inspect.getdoc(getattr(value, name))
    }
    assert sorted(missing) == []


def test_the_page_of_limits_has_the_present_constants() -> None:
    assert limits_page.PAGE.read_text("utf-8") == limits_page.render(), "run: python docs/limits_page.py"


def test_the_reference_has_every_table_of_a_config_file() -> None:
    assert set(_TABLES) - {title.strip("[]") for title in generate.TABLES} == {"store", "transport"}  # plugins


def test_every_option_is_explained_in_its_docstring_or_on_a_page() -> None:
    missing = [
        f"{title} {key.name}"
        for title, options in generate.option_classes().items()
        for key in generate.keys(options)
        if f"`{key.name}`" not in f"{options.__doc__}{PROSE}"
    ]
    assert missing == []


def test_every_command_and_each_of_its_options_has_help() -> None:
    missing = []
    for path, command in commands():
        options = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
        missing += [] if command.help else [path]
        missing += [f"{path} {option.opts[0]}" for option in options if not option.help]
    assert missing == []


def test_every_command_is_in_the_overview() -> None:
    listed = re.findall(r"(?:^\| `|converge )(\w+)", (ROOT / "docs/reference/commands.md").read_text(), re.MULTILINE)
    assert set(cli.list_commands(click.Context(cli))) - set(listed) == set()


@pytest.mark.soak
def test_the_site_builds_without_warnings_and_has_every_public_name(tmp_path: Path) -> None:
    pytest.importorskip("sphinx", reason="`make docs` installs it")
    subprocess.run([sys.executable, "-m", "sphinx", "-W", "-q", ROOT / "docs", tmp_path], check=True)
    for module in generate.MODULES:
        page = (tmp_path / f"reference/generated/{module}.html").read_text()
        assert [name for name in generate.exports(module) if f'.{name}"' not in page] == []
    page = (tmp_path / "reference/cli.html").read_text()
    assert [path for path, _ in commands() if f'id="{path.replace(" ", "-")}"' not in page] == []
