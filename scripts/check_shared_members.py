"""Fail if one distribution uses a private member of another that `shared_members.toml` does not list.

    check_shared_members.py [--who NAME|all] [CHECKOUT]

`check_private_imports.py` sees imports. This sees `guard._conversation`, `getattr(agent, "_hidden_advice")`, a private
keyword, and an agent that sets a private attribute of core's base classes. With `--who`, it prints those places.

It goes by names, not by types. So a name that two distributions define counts as shared wherever it is used on anything
but `self`. The list has a table for the names that are alike only by chance.

A private member may change in any release. So this also fails unless the two sides of each crossing are held to one
version by a *pin*, a requirement with `==`. It fails for a pin that no crossing needs, too.
"""

import argparse
import ast
import sys
import tomllib
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple
lazy from collections.abc import Iterator

from packaging.requirements import Requirement
from packaging.version import Version

LIST = "scripts/shared_members.toml"
CORE = "converge-core"
AGENT_BASES = {"Agent", "Worker"}  # of core
AGENT_BASES_ELSEWHERE = {"Host"}
OWN_RECEIVERS = {"self", "cls", "super()"}


class Use(NamedTuple):
    """A place where a distribution uses a private member."""

    name: str
    distribution: str
    place: str
    is_on_self: bool = False
    owners: frozenset[str] = frozenset()
    """For a crossing, the other distributions whose member it may be."""


class Members:
    """The private members that the distributions define and use."""

    def __init__(self, root: Path) -> None:
        self._owners: dict[str, set[str]] = defaultdict(set)  # the distributions that define each name
        self._of_base_agents: set[str] = set()
        self._of_other_agents: list[Use] = []
        self._uses: list[Use] = []
        for file in sorted(root.glob("converge-*/src/**/*.py")):
            self._read(ast.parse(file.read_bytes(), file), file.relative_to(root))

    def crossings(self) -> list[Use]:
        """Return each use of another distribution's member, and each override of a member of core's agents."""
        overrides = [member for member in self._of_other_agents if member.name in self._of_base_agents]
        crossings = overrides + [use for use in self._uses if self._may_cross(use)]
        return [use._replace(owners=self._other_owners(use)) for use in crossings]

    def _other_owners(self, crossing: Use) -> frozenset[str]:
        owners = self._owners[crossing.name]
        return frozenset({CORE} if crossing.distribution in owners else owners)

    def _may_cross(self, use: Use) -> bool:
        owners = self._owners[use.name]
        if use.distribution not in owners:
            return bool(owners)
        # All distributions depend on core, so its members are the ones that a name of their own can hide.
        return not use.is_on_self and use.distribution != CORE and CORE in owners

    def _read(self, module: ast.Module, path: Path) -> None:
        distribution = path.parts[0]
        for statement in module.body:
            if isinstance(statement, ast.FunctionDef):
                self._owners[statement.name].add(distribution)
        for node in ast.walk(module):
            if isinstance(node, ast.arg):
                self._owners[node.arg].add(distribution)
            elif isinstance(node, ast.ClassDef):
                self._read_class(node, path)
            elif is_private(name := used_name(node)):
                is_on_self = isinstance(node, ast.Attribute) and ast.unparse(node.value) in OWN_RECEIVERS
                self._uses.append(Use(name, distribution, f"{path}:{getattr(node, 'lineno', 0)}", is_on_self))

    def _read_class(self, kind: ast.ClassDef, path: Path) -> None:
        distribution = path.parts[0]
        bases = {ast.unparse(base).partition("[")[0] for base in kind.bases}
        if "Protocol" in bases:  # it describes the members of another class
            return
        for name, line in members_of(kind):
            if not is_private(name):
                continue
            self._owners[name].add(distribution)
            if distribution == CORE and kind.name in AGENT_BASES:
                self._of_base_agents.add(name)
            elif distribution != CORE and bases & (AGENT_BASES | AGENT_BASES_ELSEWHERE):
                self._of_other_agents.append(Use(name, distribution, f"{path}:{line}"))


class Manifests:
    """What the distributions require of each other, without their extras. Each goes by the name of its folder."""

    def __init__(self, root: Path) -> None:
        files = sorted(root.glob("converge-*/pyproject.toml"))
        self._projects = {file.parent.name: tomllib.loads(file.read_text("utf-8"))["project"] for file in files}
        folders = {project["name"]: folder for folder, project in self._projects.items()}
        self._requirements: dict[tuple[str, str], Requirement] = {}  # by dependent and dependency
        for folder, project in self._projects.items():
            for requirement in map(Requirement, project["dependencies"]):
                if requirement.name in folders:
                    self._requirements[folder, folders[requirement.name]] = requirement

    def check_pins(self, crossings: list[Use]) -> Iterator[str]:
        """Yield a problem for each pin that the `crossings` need and lack, and for each that they do not need."""
        clearest_last = sorted(crossings, key=lambda crossing: len(crossing.owners), reverse=True)
        needed = {pair: crossing for crossing in clearest_last for pair in self._pairs_to_pin(crossing)}
        for pair in sorted(needed.keys() | self._requirements.keys()):
            dependent, dependency = pair
            version = Version(self._projects[dependent]["version"])
            requirement = self._requirements.get(pair) or Requirement(self._projects[dependency]["name"])
            bounds = str(requirement.specifier)
            if pair in needed and bounds != f"=={version}":
                wanted = f"=={version}"
                reason = f"{needed[pair].place} uses the private member {needed[pair].name}"
            elif pair not in needed and "==" in bounds:
                wanted = f">={version.major}.{version.minor},<{version.major}.{version.minor + 1}"
                reason = "no private member needs the exact version"
            else:
                continue
            line = str(requirement).removesuffix(bounds) + wanted
            yield f'{dependent}/pyproject.toml: write "{line}" in `dependencies`, because {reason}'

    def _pairs_to_pin(self, crossing: Use) -> set[tuple[str, str]]:
        """Return each dependent and dependency whose pin holds the two sides of `crossing` to one version."""
        user = crossing.distribution
        if pairs := {(user, owner) for owner in crossing.owners} & self._requirements.keys():
            return pairs
        # Core cannot require the plugin whose member it uses, nor converge-llm the adapter. So the owner has the pin.
        if pairs := {(owner, user) for owner in crossing.owners} & self._requirements.keys():
            return pairs
        # Neither requires the other, but an environment has only one version of core.
        return {(distribution, CORE) for distribution in {user, *crossing.owners} - {CORE}}


def is_private(name: str) -> bool:
    """Return whether `name` begins with one underscore."""
    return name.startswith("_") and not name.startswith("__") and name != "_"


def members_of(kind: ast.ClassDef) -> Iterator[tuple[str, int]]:
    """Yield the name and the line of each method, class attribute and attribute of `self` that a class sets."""
    for statement in kind.body:
        match statement:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                yield name, statement.lineno
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                yield name, statement.lineno
    for node in ast.walk(kind):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                yield name, node.lineno


def used_name(node: ast.AST) -> str:
    """Return the attribute or the keyword that `node` uses, or an empty text."""
    match node:
        case ast.Attribute(attr=name) | ast.keyword(arg=str(name)):
            return name
        case ast.Call(func=ast.Name(id="getattr" | "hasattr" | "setattr"), args=[_, ast.Constant(value=str(name)), *_]):
            return name
    return ""


def read_crossings(root: Path, by_chance: dict[str, list[str]]) -> tuple[list[Use], list[str]]:
    """Return the crossings without the names that are alike `by_chance`, and those of its entries that nobody needs."""
    found = Members(root).crossings()
    excused = {(distribution, name) for distribution, names in by_chance.items() for name in names}
    needless = excused - {(use.distribution, use.name) for use in found}
    crossings = [use for use in found if (use.distribution, use.name) not in excused]
    return crossings, [f"{name} of {distribution}" for distribution, name in sorted(needless)]


def main() -> str | None:
    """Return the problems, or None."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--who")
    parser.add_argument("checkout", nargs="?", type=Path, default=Path(__file__).parents[1])
    arguments = parser.parse_args()
    table = tomllib.loads((arguments.checkout / LIST).read_text())
    crossings, needless = read_crossings(arguments.checkout, table["alike_by_chance"])
    if arguments.who is not None:
        sys.stdout.writelines(f"{use.place} {use.name}\n" for use in crossings if arguments.who in (use.name, "all"))
        return None

    listed = {name for names in table["shared"].values() for name in names}
    outsiders = table["use_only_public_names"]
    forbidden = [use for use in crossings if use.name not in listed or use.distribution in outsiders]
    problems = [f"{use.place}: {use.name} is private to another distribution; see {LIST}" for use in forbidden]
    unused = sorted(listed - {use.name for use in crossings})
    problems += [f"{LIST}: nobody uses the entry {entry}; delete it" for entry in [*unused, *needless]]
    problems += Manifests(arguments.checkout).check_pins([use for use in crossings if use not in forbidden])
    return "\n".join(problems) or None


if __name__ == "__main__":
    sys.exit(main())
