"""Finds definitions and plugins in the repository's files, whatever else is installed. It imports none of them."""

import ast
import inspect
import tomllib
from dataclasses import dataclass, field
from functools import cache
from itertools import pairwise
from pathlib import Path
lazy from collections.abc import Iterator

ROOT = Path(__file__).parents[2]
REFERENCE = ROOT / "docs/reference"
SOURCES = {
    ".".join(file.relative_to(source).with_suffix("").parts).removesuffix(".__init__"): file
    for source in ROOT.glob("converge-*/src")
    for file in source.rglob("*.py")
}
PUBLIC_MODULES = sorted(name for name in SOURCES if "._" not in name)


@dataclass(frozen=True)
class Definition:
    """The statement that defines `name` in `module`, or in one of its classes."""

    module: str
    name: str
    node: ast.stmt
    docstring: str = field(compare=False)


@cache
def parse(module: str) -> ast.Module:
    """Return the syntax tree of one of our modules."""
    return ast.parse(SOURCES[module].read_text("utf-8"))


def _statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements of `body`. Of an `if`, such as `if TYPE_CHECKING`, yield those of the first branch."""
    for statement in body:
        if isinstance(statement, ast.If):
            yield from _statements(statement.body)
        else:
            yield statement


def decorators_of(node: ast.stmt) -> list[str]:
    """Return the names of the decorators of `node`, without their arguments."""
    return [ast.unparse(decorator).partition("(")[0] for decorator in getattr(node, "decorator_list", ())]


@cache
def definitions_in(module: str, scope: ast.Module | ast.ClassDef) -> dict[str, Definition]:
    """Return what a module or class defines, in the order of the source. The last of several overloads counts."""
    found = {}
    for node, following in pairwise([*_statements(scope.body), None]):
        match node:
            case ast.ClassDef(name) | ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                if f"{name}.setter" not in decorators_of(node):
                    found[name] = Definition(module, name, node, ast.get_docstring(node) or "")
            case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)) | ast.TypeAlias(ast.Name(name)):
                found[name] = Definition(module, name, node, _string_of(following))
    return found


def _string_of(statement: ast.stmt | None) -> str:
    match statement:
        case ast.Expr(ast.Constant(str(text))):
            return inspect.cleandoc(text)
    return ""


@cache
def find(module: str, name: str) -> Definition | None:
    """Return the definition of `name` as `module` sees it, following imports. None if the name is not ours."""
    if module not in SOURCES:
        return None
    if definition := definitions_in(module, parse(module)).get(name):
        return definition
    for node in _statements(parse(module).body):
        if isinstance(node, ast.ImportFrom):
            for imported in node.names:
                if (imported.asname or imported.name) == name:
                    return find(node.module, imported.name)
    return None


def exports(module: str) -> dict[str, Definition]:
    """Return the names in the `__all__` of `module`, with their definitions."""
    listing = definitions_in(module, parse(module)).get("__all__")
    names = ast.literal_eval(listing.node.value) if listing else []
    found = {name: find(module, name) for name in names}
    if missing := [name for name in names if found[name] is None]:
        raise LookupError(f"{module} exports {missing[0]}, but no statement of ours defines that name")
    return found


def base_names(cls: Definition) -> list[str]:
    """Return the names of the bases of a class, without their type arguments."""
    return [ast.unparse(base).partition("[")[0] for base in cls.node.bases]


def lineage(cls: Definition) -> list[Definition]:
    """Return a class and those of its ancestors that are ours, each before its bases."""
    found = [cls]
    for name in base_names(cls):
        if base := find(cls.module, name):
            ancestors = lineage(base)
            found = [earlier for earlier in found if earlier not in ancestors] + ancestors
    return found


def members_of(cls: Definition) -> dict[str, Definition]:
    """Return what the body of a class defines."""
    return definitions_in(cls.module, cls.node)


def attributes_of(cls: Definition) -> dict[str, Definition]:
    """Return the attributes that the constructor of a class sets and describes."""
    constructor = members_of(cls).get("__init__")
    found = {}
    for node, following in pairwise(constructor.node.body if constructor else ()):
        match node:
            case ast.Assign([ast.Attribute(attr=name)]) | ast.AnnAssign(ast.Attribute(attr=name)):
                if docstring := _string_of(following):
                    found[name] = Definition(cls.module, name, node, docstring)
    return found


def entry_points(group: str) -> dict[str, str]:
    """Return the `module:name` of each entry point that our distributions have in `group`, sorted by name."""
    found = {}
    for manifest in _manifests():
        found |= manifest["project"].get("entry-points", {}).get(group, {})
    return dict(sorted(found.items()))


@cache
def _manifests() -> list[dict]:
    return [tomllib.loads(file.read_text("utf-8")) for file in sorted(ROOT.glob("converge-*/pyproject.toml"))]
