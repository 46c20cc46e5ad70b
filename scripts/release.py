"""The steps of a release that no other tool does. docs/versions.md has the whole procedure."""

from __future__ import annotations

import re
import textwrap
import tomllib
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

TITLE = "# Changelog\n"


def projects(root: Path) -> dict[str, dict[str, Any]]:
    """The `[project]` table of each distribution, by name."""
    manifests = sorted(root.glob("converge-*/pyproject.toml"))
    if not manifests:
        raise click.ClickException(f"no distributions found in {root.resolve()}; run this at the top of the checkout")
    return {path.parent.name: tomllib.loads(path.read_text("utf-8"))["project"] for path in manifests}


def requirements(project: dict[str, Any]) -> list[Requirement]:
    """The dependencies of a distribution, those of its extras included."""
    groups = [project["dependencies"], *project.get("optional-dependencies", {}).values()]
    return [Requirement(text) for group in groups for text in group]


def lowest_versions(root: Path) -> dict[str, str]:
    """The lowest allowed version of each dependency. The distributions must agree, so that one run tests them all."""
    ours = projects(root)
    versions: dict[str, str] = {}
    for owner, project in ours.items():
        for requirement in requirements(project):
            name = canonicalize_name(requirement.name)
            if name in ours:
                continue
            bound = next((each.version for each in requirement.specifier if each.operator == ">="), None)
            if bound is None:
                raise click.ClickException(f"{owner} allows any old version of {name}; add a lower bound with >=")
            if versions.setdefault(name, bound) != bound:
                raise click.ClickException(
                    f"{owner} requires {name}>={bound}, another distribution >={versions[name]}; use the same bound"
                )
    return versions


@click.group(help=__doc__)
def release() -> None:
    """The command."""


@release.command()
def lowest() -> None:
    """Print the lowest allowed version of each dependency, as a requirements file."""
    for name, version in sorted(lowest_versions(Path()).items()):
        click.echo(f"{name}=={version}")


@release.command()
@click.argument("names", nargs=-1)
@click.option("--write", is_flag=True, help="Add it to CHANGELOG.md and delete the fragments.")
def changelog(names: tuple[str, ...], write: bool) -> None:
    """Assemble the changelog of the distributions NAMES (default: all) from their fragments."""
    ours, file = projects(Path()), Path("CHANGELOG.md")
    released = file.read_text("utf-8").removeprefix(TITLE) if file.exists() else ""
    text, used = "", list[Path]()
    for name in dict.fromkeys(names or ours):
        if name not in ours:
            raise click.ClickException(f"{name} is not a distribution; choose from {', '.join(ours)}")
        if fragments := sorted(Path("changelog.d", name).glob("*.md")):
            heading = f"{name} {ours[name]['version']}"
            if write and f"\n## {heading} " in released:
                raise click.ClickException(f"{heading} is already in {file}; raise it in {name}/pyproject.toml")
            text += f"\n## {heading} ({datetime.now(UTC).date()})\n\n" + "".join(map(list_items, fragments))
            used += fragments
    click.echo(text.strip() or "No changes since the last release.")
    if write and used:
        file.write_text(TITLE + text + released, "utf-8")
        for fragment in used:
            fragment.unlink()


def list_items(fragment: Path) -> str:
    """A fragment as an item of a Markdown list, unless it is a list already."""
    text = fragment.read_text("utf-8").strip()
    return f"{text}\n" if re.match(r"[-*] ", text) else f"- {textwrap.indent(text, '  ').lstrip()}\n"


if __name__ == "__main__":
    release()
