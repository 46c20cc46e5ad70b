"""Writes the Python API: an index, and a page for each public module.

It reads the source and imports nothing, so no other library's version or docstring can change a page.
"""

import ast
import re
import textwrap
from collections import Counter
from functools import cache
lazy from collections.abc import Iterator

from docs.generate import signatures
from docs.generate.markdown import anchor_of, fenced, page, table
from docs.generate.source import (
    PUBLIC_MODULES,
    Definition,
    attributes_of,
    base_names,
    decorators_of,
    exports,
    find,
    lineage,
    members_of,
    parse,
)

_INTRODUCTION = (
    "Most programs need only [`converge.app`](api/converge.app.md). Modules that this page leaves out are private. "
    "In Python, `help(App)` shows the same docstrings."
)
# The decorators that change how a function is called or overridden.
_SHOWN_DECORATORS = {
    "abstractmethod",
    "asynccontextmanager",
    "classmethod",
    "click.group",
    "contextmanager",
    "hookspec",
    "pytest.fixture",
    "staticmethod",
}
_SHOWN_SPECIAL_METHODS = {"__call__", "__getitem__"}
_UNSHOWN_BASES = {"ABC", "Generic", "NamedTuple"}


@cache
def homes() -> dict[Definition, tuple[str, str]]:
    """Return the module whose page describes each public definition, and its name there."""
    found = {}
    for module in PUBLIC_MODULES:
        for name, definition in exports(module).items():
            if definition not in found or definition.module == module:
                found[definition] = module, name
    return found


def _heading(definition: Definition) -> str:
    """Return the heading of a public name. An anchor has no capitals, so a word tells `Tool` from `tool`."""
    _, name = homes()[definition]
    match definition.node:
        case ast.ClassDef():
            return f"class `{name}`"
        case ast.TypeAlias():
            return f"type `{name}`"
    return f"`{name}`"


def address_of(definition: Definition) -> str:
    """Return the file in `api/` and the anchor at which a public name is described."""
    module, _ = homes()[definition]
    return f"{module}.md#{anchor_of(_heading(definition))}"


def _link(name: str, definition: Definition | None, module: str) -> str:
    """Return `name` for the page of `module`, as a link if it is public."""
    if definition not in homes():
        return f"`{name}`"
    return f"[`{name}`]({address_of(definition).removeprefix(f'{module}.md')})"


def _is_function(definition: Definition) -> bool:
    return isinstance(definition.node, ast.FunctionDef | ast.AsyncFunctionDef)


def _is_property(member: Definition) -> bool:
    return any(decorator.endswith("property") for decorator in decorators_of(member.node))


def _function_code(function: Definition, *, is_method: bool) -> str:
    if _is_property(function):
        return f"{function.name}: {signatures.hint_of(function.node.returns)}"
    decorators = [f"@{name}\n" for name in decorators_of(function.node) if name in _SHOWN_DECORATORS]
    return "".join(decorators) + signatures.format_function(function, is_method=is_method)


def _variable_code(variable: Definition) -> str:
    if isinstance(variable.node, ast.TypeAlias):
        return signatures.code_of(variable.node)
    hint = signatures.hint_of(getattr(variable.node, "annotation", None))
    return str(signatures.Parameter(variable.name, hint, signatures.literal_of(variable.module, variable.node.value)))


def _with_private_bases(cls: Definition) -> Iterator[Definition]:
    """Yield a class, and the bases that have no entry of their own. Their members count as those of the class."""
    yield cls
    for name in base_names(cls):
        base = find(cls.module, name)
        if base and base not in homes():
            yield from _with_private_bases(base)


def _bases(cls: Definition, module: str) -> str:
    links = []
    for part in _with_private_bases(cls):
        for name in base_names(part):
            base = find(part.module, name)
            is_private = base is not None and base not in homes()
            if not is_private and name not in _UNSHOWN_BASES:
                links.append(_link(name, base, module))
    return f"Bases: {', '.join(dict.fromkeys(links))}." if links else ""


def public_members(cls: Definition) -> dict[str, tuple[Definition, str]]:
    """Return the members that the entry of a class shows, each with its docstring.

    A method without a docstring is left out if it only implements that of a base which has its own entry.
    """
    is_enum = any(name.endswith("Enum") for name in base_names(cls))
    definitions: dict[str, list[Definition]] = {}
    parts = set(_with_private_bases(cls))
    for part in filter(parts.__contains__, lineage(cls)):
        for name, member in (members_of(part) | attributes_of(part)).items():
            if name in _SHOWN_SPECIAL_METHODS or not name.startswith(("_", "test_")):
                definitions.setdefault(name, []).append(member)
    found = {}
    for name, versions in definitions.items():
        docstring = next((version.docstring for version in versions if version.docstring), "")
        if docstring or is_enum:
            found[name] = versions[0], docstring
    return found


def _with_argument_list(docstring: str) -> str:
    """Turn the section `Args:`, from which a tool takes the descriptions of its parameters, into a list."""
    text, _, arguments = docstring.partition("\nArgs:")
    return text + re.sub(r"(?m)^    (\w+):", r"- `\1`:", arguments)


def _class_blocks(cls: Definition, module: str, name: str) -> Iterator[str]:
    parameters = signatures.constructor_parameters(cls)
    if parameters is not None:
        yield fenced("python", signatures.format_call(name, parameters))
    yield _bases(cls, module)
    yield cls.docstring
    if constructor := members_of(cls).get("__init__"):
        yield constructor.docstring

    fields = []
    methods = []
    for member, docstring in public_members(cls).values():
        if _is_function(member):
            code = _function_code(member, is_method=True)
            methods += [f"### `{name}.{member.name}`", fenced("python", code), _with_argument_list(docstring)]
        else:
            description = ": " + textwrap.indent(docstring, "  ").lstrip() if docstring else ""
            fields.append(f"- `{_variable_code(member)}`{description}")
    if fields:
        yield "Attributes:"
        yield "\n".join(fields)
    yield from methods


def _module_blocks(module: str) -> Iterator[str]:
    yield ast.get_docstring(parse(module)) or ""
    names = sorted(exports(module).items(), key=lambda item: (item[0].lower(), item[0]))
    yield "**Names:** " + ", ".join(_link(name, definition, module) for name, definition in names)
    for name, definition in names:
        if homes()[definition] != (module, name):
            continue
        yield f"## {_heading(definition)}"
        if isinstance(definition.node, ast.ClassDef):
            yield from _class_blocks(definition, module, name)
            continue
        code = _function_code(definition, is_method=False) if _is_function(definition) else _variable_code(definition)
        if code != name:
            yield fenced("python", code)
        yield _with_argument_list(definition.docstring)


def _module_page(module: str) -> str:
    blocks = list(_module_blocks(module))
    # A viewer would number the second anchor, and a link to it would change its meaning with the order of the names.
    anchors = Counter(anchor_of(block.lstrip("# ")) for block in blocks if block.startswith("##"))
    if repeated := [anchor for anchor, count in anchors.items() if count > 1]:
        raise ValueError(f"two names of {module} have the anchor #{repeated[0]}; tell their headings apart")
    return page(module, "the docstrings", blocks)


def render() -> dict[str, str]:
    """Return the text of each page, by its path in `docs/reference`."""
    modules = [module for module in PUBLIC_MODULES if exports(module)]
    rows = []
    for module in modules:
        summary = (ast.get_docstring(parse(module)) or "").partition("\n\n")[0]
        rows.append((f"[`{module}`](api/{module}.md)", summary))
    index = page("Python API", "the docstrings", [_INTRODUCTION, table(["module", "contents"], rows)])
    return {"api.md": index, **{f"api/{module}.md": _module_page(module) for module in modules}}
