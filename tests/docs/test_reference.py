"""Every public name, option and command is documented, on generated pages that any machine writes alike."""

import annotationlib
import importlib
import inspect
import os
import re
import subprocess
import sys
import typing
from pathlib import Path

import click
import pytest
from markdown_it import MarkdownIt

from converge.application.config import _TABLES
from converge.cli.main import cli
from docs.generate import api, options, signatures, source
from docs.generate.__main__ import render_pages
from docs.generate.cli import commands
from tests.docs.reader import GENERATED, MANUAL, ROOT

PROSE = "\n".join(page.read_text() for page in [*MANUAL, source.REFERENCE / "limits.md"])


def exported_values() -> list[tuple[str, str, object]]:
    """Return each public name as Python sees it, with its module and value. The generator only reads the source."""
    modules = map(importlib.import_module, source.PUBLIC_MODULES)
    return [
        (module.__name__, name, getattr(module, name)) for module in modules for name in vars(module).get("__all__", ())
    ]


def exported_classes() -> list[tuple[str, str, type]]:
    return [(module, name, value) for module, name, value in exported_values() if inspect.isclass(value)]


def test_every_public_name_has_a_docstring() -> None:
    assert [f"{module}.{name}" for definition, (module, name) in api.homes().items() if not definition.docstring] == []


def test_every_public_method_has_a_docstring_or_inherits_one() -> None:
    missing = {
        f"{value.__module__}.{value.__name__}.{name}"
        for _, _, value in exported_classes()
        for name, member in vars(value).items()
        if inspect.isfunction(member) or isinstance(member, property | classmethod | staticmethod)
        if not name.startswith(("_", "test_")) and not inspect.getdoc(getattr(value, name))
    }
    assert sorted(missing) == []


def test_every_public_name_is_on_the_page_of_its_module() -> None:
    pages = api.render()
    assert [name for module, name, _ in exported_values() if f"[`{name}`](" not in pages[f"api/{module}.md"]] == []


def test_a_class_is_shown_with_the_parameters_that_python_finds() -> None:
    for module, name, cls in exported_classes():
        shown = signatures.constructor_parameters(source.find(module, name))
        if shown is None or typing.is_typeddict(cls):
            continue
        found = inspect.signature(cls, annotation_format=annotationlib.Format.STRING).parameters.values()
        expected = [(real.name, real.kind is real.KEYWORD_ONLY) for real in found if real.kind is not real.VAR_KEYWORD]
        named = [(given.name.lstrip("*"), given.is_keyword_only) for given in shown if given.name != "/"]
        # The page may list the keys that `**options` takes.
        has_options = len(expected) < len(found)
        assert (named[: len(expected)] if has_options else named) == expected, name


def markup_by_accident(page: str) -> list[str]:
    """Return the text that a viewer would hide or garble."""
    found = []
    for block in MarkdownIt("gfm-like", {"linkify": False}).parse(page.split("\n\n", 2)[2]):
        if block.type == "html_block" or (block.type == "heading_open" and "#" not in block.markup):
            found.append(block.content or block.markup)
        # Lines that are indented or drawn as a tree run together, unless they are in a fence.
        if block.type == "inline" and re.search(r"(?m)^(├|class \w+.*:$|\w+:\n)", block.content):
            found.append(block.content)
        for part in block.children or ():
            has_open_backtick = part.type == "text" and "`" in part.content
            if part.type == "html_inline" or "_" in part.markup or has_open_backtick:
                found.append(block.content)
    return found


def test_the_docstrings_are_markdown() -> None:
    accidents = [(page.name, text) for page in GENERATED for text in markup_by_accident(page.read_text())]
    assert accidents == [], "put code between backticks, or into a fence"


@pytest.mark.parametrize(
    "text", ["Call __init__.", "Give <name>.", "An `open end.", "class A(B):\n    x = 1", "A\n---"]
)
def test_markup_by_accident_is_found(text: str) -> None:
    assert markup_by_accident(f"# Title\n\n<!-- generated -->\n\n{text}\n")


def generate(*arguments: object, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "docs.generate", *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, check=False)


def test_other_peoples_plugins_and_the_terminal_change_no_page(tmp_path: Path) -> None:
    metadata = tmp_path / "acme-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: acme\nVersion: 1.0\n")
    (metadata / "entry_points.txt").write_text(
        "[converge.commands]\nacme = acme:run\nusage = acme:run\n[converge.stores]\nsqlite = converge.acme:Store\n"
    )
    folder = tmp_path / "reference"
    (folder / "api").mkdir(parents=True)
    (folder / "api/converge.gone.md").touch()

    run = generate(folder, PYTHONPATH=str(tmp_path), PYTHONHASHSEED="1", COLUMNS="30")

    assert run.returncode == 0, run.stderr
    written = {file.relative_to(folder).as_posix(): file.read_text("utf-8") for file in folder.rglob("*.md")}
    assert written == render_pages()


def test_the_check_names_the_stale_pages_and_the_command_and_writes_nothing(tmp_path: Path) -> None:
    (tmp_path / "api").mkdir()
    for name, text in (render_pages() | {"cli.md": "old", "api/converge.gone.md": "old"}).items():
        (tmp_path / name).write_text(text, "utf-8")

    run = generate("--check", tmp_path)

    assert run.returncode == 1
    assert "stale: api/converge.gone.md, cli.md. Run `make reference`" in run.stderr
    assert (tmp_path / "cli.md").read_text() == "old"


def test_the_reference_has_every_table_of_a_config_file() -> None:
    assert set(_TABLES) - {title.strip("[]") for title in options.TABLES} == {"store", "transport"}  # plugins


def test_every_option_is_explained_in_its_docstring_or_on_a_page() -> None:
    missing = [
        f"{title} {key.name}"
        for title, cls in options.option_classes().items()
        for key in options.keys(cls)
        if f"`{key.name}`" not in f"{cls.__doc__}{PROSE}"
    ]
    assert missing == []


def test_every_command_and_each_of_its_options_has_help() -> None:
    missing = []
    for path, command in commands():
        shown = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
        missing += [] if command.help else [path]
        missing += [f"{path} {option.opts[0]}" for option in shown if not option.help]
    assert missing == []


def test_every_command_is_in_the_overview() -> None:
    listed = re.findall(r"(?:^\| `|converge )(\w+)", (ROOT / "docs/reference/commands.md").read_text(), re.MULTILINE)
    assert set(cli.list_commands(click.Context(cli))) - set(listed) == set()


@pytest.mark.soak
def test_the_site_builds_without_warnings_and_has_every_public_name(tmp_path: Path) -> None:
    pytest.importorskip("sphinx", reason="`make docs` installs it")
    subprocess.run([sys.executable, "-m", "sphinx", "-W", "-q", ROOT / "docs", tmp_path], check=True)
    for module, name, _ in exported_values():
        assert f">{name}<" in (tmp_path / f"reference/api/{module}.html").read_text()
    page = (tmp_path / "reference/cli.html").read_text()
    assert [path for path, _ in commands() if f'id="{path.replace(" ", "-")}"' not in page] == []
