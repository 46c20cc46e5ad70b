"""No install line asks the package index for one of our names: we have not published them, so anyone could."""

import re
import tomllib
from fnmatch import fnmatch

import pytest
from packaging.requirements import Requirement

from converge.cli._templates import render
from converge.plugins import KINDS, PluginUnknown
from converge.plugins._errors import _OURS
from scripts.release import requirements
from tests.packaging.conftest import FOLDERS, PROJECTS, ROOT, VERSION

pytestmark = pytest.mark.quick

FILES = ("*.md", "*/README.md", "docs/**/*.md", "examples/**/*.md", "examples/**/*.py", "examples/**/Dockerfile*")
SOURCES = ("converge-*/src/**/*.py", "converge-*/src/**/*.toml", "converge-*/src/**/*.md")
BUILT_DOCS = ROOT / "docs/_build"  # copies of the pages, as they were at the last `make docs`
COMMAND = re.compile(r"(?:pip[3x]? install |uv add |uv tool install |uvx |\b[Ii]nstall `)((?:(?! #)[^`\n])*)")
ARGUMENT = re.compile(r"(/|subdirectory=|(?<!\S))(converge[\w*.-]*)(?:\[(.*?)\])?(?![\w/-])")


def needed(name, extras):
    """Our names that pip needs to install `name` with `extras`, itself included."""
    if not name.startswith("converge"):
        return set()
    project = PROJECTS.get(FOLDERS.get(name), {})
    optional = project.get("optional-dependencies", {})
    texts = [*project.get("dependencies", []), *(text for extra in extras for text in optional.get(extra, []))]
    return {name}.union(*(needed(each.name, each.extras) for each in map(Requirement, texts)))


def install_arguments(text):
    """The arguments of each install command in `text`, also those after a backslash."""
    return COMMAND.findall(text.replace("\\\n", " "))


def missing(text, dependencies=()):
    """Our names that an install line in `text` needs, and has no valid path or URL for."""
    found = set()
    for arguments in install_arguments(text):
        given = set()
        wanted = set().union(*(needed(each.name, each.extras) for each in dependencies))
        for is_path, word, extras in ARGUMENT.findall(re.sub("['\"]", " ", arguments)):
            names = {
                name
                for name, folder in FOLDERS.items()
                if is_path and (word == folder or fnmatch(f"{name.replace('-', '_')}-{VERSION}-py3-none-any.whl", word))
            }
            given |= names
            for name in names or [word]:
                wanted |= needed(name, extras.split(","))
        found |= wanted - given
    return found


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("pip install converge", "converge"),
        ("pip install ./converge-core \\\n converge-cli", "converge-cli"),
        ("Install `converge-core[testing]` first", "converge-core"),
        ("pip install './converge-core[cli,fast]'", "converge-commands"),
        ("pip install ./converge-core ./converge-dashboard  # ./converge-cli", "converge-commands"),
        ("pip install ./converge-core ./converge-commands", "converge-commands"),
        ('pip install "git+$URL#subdirectory=converge-llm"', "converge-core"),
        ("RUN pip install /dist/converge_cli-*.whl", "converge_cli-*.whl"),
    ],
)
def test_a_wrong_line_is_caught(line, name):
    assert missing(line) == {name}


@pytest.mark.parametrize("pattern", [*FILES, *SOURCES, "deploy/Dockerfile"])
def test_pages_and_sources_install_from_a_path_or_url(pattern):
    files = [file for file in ROOT.glob(pattern) if not file.is_relative_to(BUILT_DOCS)]
    assert {str(file): names for file in files if (names := missing(file.read_text()))} == {}


def test_the_error_for_a_missing_plugin_installs_from_a_clone():
    assert [plugin for plugin in _OURS if missing(str(PluginUnknown(*plugin)))] == []


@pytest.mark.parametrize("kind", KINDS)
def test_a_new_plugin_installs_from_a_clone_and_accepts_later_versions(kind):
    files = render(kind, "my-own")
    dependencies = requirements(tomllib.loads(files["pyproject.toml"])["project"])
    assert [path for path, text in files.items() if missing(text, dependencies)] == []
    assert all("99" in each.specifier for each in dependencies)


def test_no_distribution_has_or_requires_the_name_of_another_project():
    required = {each.name for project in PROJECTS.values() for each in requirements(project)}
    assert not {"converge", "converge-cli"} & {*required, *FOLDERS}


@pytest.mark.parametrize("folder", PROJECTS)
def test_each_readme_has_an_install_line_and_links_to_the_docs(folder):
    text = (ROOT / folder / "README.md").read_text()
    assert any(f"./{folder}" in arguments for arguments in install_arguments(text))
    links = re.findall(r"\]\((\.\./docs/.*?)\)", text)
    assert links
    assert all((ROOT / folder / link).exists() for link in links)


def test_uv_finds_each_of_our_names_in_the_repository():
    uv = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["uv"]
    members = {folder.name for pattern in uv["workspace"]["members"] for folder in ROOT.glob(pattern)}
    assert members == set(FOLDERS.values())
    assert uv["sources"] == {name: {"workspace": True} for name in FOLDERS}
