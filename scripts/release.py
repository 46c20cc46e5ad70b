"""The steps of a release that no other tool does. docs/contributing/releases.md has the whole procedure."""

import tomllib
from pathlib import Path
from typing import Any

import click
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name


def projects(root: Path) -> dict[str, dict[str, Any]]:
    """The `[project]` table of each distribution, by folder."""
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
    names = {project["name"] for project in ours.values()}
    versions: dict[str, str] = {}
    for owner, project in ours.items():
        for requirement in requirements(project):
            name = canonicalize_name(requirement.name)
            if name in names:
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


if __name__ == "__main__":
    release()
