"""Fail if one distribution uses a private module or name of another: `check_private_imports.py [CHECKOUT]`.

It finds imports anywhere in a file, `import_module("literal")`, and attributes of imported names (`module._name`).
"""

import ast
import re
import sys
from importlib.util import resolve_name
from pathlib import Path
lazy from collections.abc import Iterator

_PRIVATE = re.compile(r"\._(?!_\w+__\b)")


def used_names(file: Path, package: str) -> Iterator[tuple[int, str]]:
    """Yield the line and the absolute name of everything that `file` takes from other modules."""
    nodes = [*ast.walk(ast.parse(file.read_bytes(), file))]
    bound = {"converge": "converge"}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = ""
            if isinstance(node, ast.ImportFrom):
                prefix = resolve_name("." * node.level + (node.module or ""), package) + "."
            for alias in node.names:
                bound[alias.asname or alias.name] = prefix + alias.name
                yield node.lineno, prefix + alias.name
    for node in nodes:
        match node:
            case ast.Attribute(attr=attribute) if attribute.startswith("_"):
                first, _, rest = ast.unparse(node).partition(".")
                if first in bound:
                    yield node.lineno, f"{bound[first]}.{rest}"
            case ast.Call(args=[ast.Constant(value=str(name)), *_]):
                if ast.unparse(node.func).endswith(("import_module", "__import__")):
                    yield node.lineno, resolve_name(name, package)


def violations(root: Path) -> Iterator[str]:
    """Yield one line for each use of another distribution's private name."""
    files = sorted(file.relative_to(root) for file in root.glob("converge-*/src/**/*.py"))
    if not files:
        yield f"no distribution found in {root}"
    owners = {".".join(file.with_suffix("").parts[2:]).removesuffix(".__init__"): file.parts[0] for file in files}
    for file in files:
        for line, name in used_names(root / file, ".".join(file.parts[2:-1])):
            module = name
            while module and module not in owners:
                module = module.rpartition(".")[0]
            if module and owners[module] != file.parts[0] and _PRIVATE.search(name):
                yield f"{file}:{line}: {name} is private to {owners[module]}"


if __name__ == "__main__":
    checkout = Path(sys.argv[1]) if sys.argv[1:] else Path(__file__).parents[1]
    sys.exit("\n".join(violations(checkout)) or 0)
