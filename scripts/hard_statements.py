"""List the statements that are hard to read: `hard_statements.py FILE_OR_FOLDER...`.

The unit is a simple statement, or the head of an `if`, `while`, `for` or `with`. The rules read the syntax tree, so
wrapping lines changes nothing. The cure is to give a value a name, or to write an `if` or a loop.
"""

import argparse
import ast
import sys
from pathlib import Path
lazy from collections.abc import Iterable, Iterator

MAX_STEPS = 6  # pytest, httpx and procrastinate exceed it about once in 1,000 lines
COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
OPERATIONS = (ast.Call, ast.Subscript, ast.BinOp, ast.UnaryOp, ast.Compare, ast.Starred)
CONTROL_FLOW = (ast.IfExp, ast.Lambda, ast.NamedExpr, ast.comprehension)


def count_steps(node: ast.AST) -> int:
    """Return how many operations a reader must hold in mind at once."""
    parts = [count_steps(child) for child in ast.iter_child_nodes(node)]
    if isinstance(node, ast.Dict | ast.List | ast.Tuple | ast.Set | ast.JoinedStr):
        return max(parts, default=0)  # a table or a text is read entry by entry
    if isinstance(node, ast.Call):
        named = [count_steps(keyword) for keyword in node.keywords]
        return 1 + sum(parts) - sum(named) + max(named, default=0)  # and so are keyword arguments
    if isinstance(node, ast.BoolOp):
        return len(node.values) - 1 + sum(parts)
    return sum(parts) + int(isinstance(node, OPERATIONS + CONTROL_FLOW))


def is_nested(nodes: list[ast.AST], kind: type | tuple[type, ...]) -> bool:
    """Return whether a node of this kind holds another."""
    outer = [node for node in nodes if isinstance(node, kind)]
    below = [inner for node in outer for inner in ast.walk(node) if inner is not node]
    return any(isinstance(inner, kind) for inner in below)


def is_parallel(statement: ast.stmt) -> bool:
    """Return whether this is `a, b = x, y`, other than a swap such as `old, self.items = self.items, []`."""
    match statement:
        case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
            written = [ast.unparse(target) for target in targets]
            is_swap = any(ast.unparse(value) in written for value in values)
            is_unpacking = any(isinstance(part, ast.Starred) for part in targets + values)
            return not is_swap and not is_unpacking
    return False


def broken_rules(statement: ast.stmt) -> Iterator[str]:
    """Yield the name of each rule that a statement breaks, apart from its body and its annotation."""
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return  # decorators are read one by one
    if isinstance(statement, ast.TypeAlias):
        return  # it is an annotation with a name
    parts = [part for part in ast.iter_child_nodes(statement) if isinstance(part, ast.expr | ast.withitem)]
    parts = [part for part in parts if part is not getattr(statement, "annotation", None)]
    nodes = [node for part in parts for node in ast.walk(part)]
    walruses = sum(isinstance(node, ast.NamedExpr) for node in nodes)
    allowed_walruses = 1 if isinstance(statement, ast.If | ast.While) else 0
    operands = [side for node in nodes if isinstance(node, ast.BinOp) for side in (node.left, node.right)]
    operands += [side for node in nodes if isinstance(node, ast.Compare) for side in node.comparators]
    if sum(map(count_steps, parts)) > MAX_STEPS:
        yield "too many steps"
    if is_parallel(statement):
        yield "parallel assignment"
    if walruses > allowed_walruses:
        yield "buried walrus"
    if is_nested(nodes, ast.IfExp):
        yield "nested conditional"
    if is_nested(nodes, COMPREHENSIONS):
        yield "nested comprehension"
    if any(isinstance(operand, ast.Compare) for operand in operands):
        yield "comparison as a value"


def hard_statements(paths: Iterable[Path]) -> Iterator[str]:
    """Yield `FILE:LINE: RULES` for each hard statement in these files and folders."""
    for path in paths:
        files = sorted(path.rglob("*.py")) if path.is_dir() else [path]
        for file in files:
            tree = ast.parse(file.read_bytes(), file)
            statements = [node for node in ast.walk(tree) if isinstance(node, ast.stmt)]
            for statement in sorted(statements, key=lambda node: node.lineno):
                if rules := ", ".join(broken_rules(statement)):
                    yield f"{file}:{statement.lineno}: {rules}"


def main() -> None:
    """Print the hard statements of the given files and folders."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("paths", nargs="+", type=Path, metavar="FILE_OR_FOLDER")
    paths = parser.parse_args().paths
    if missing := [path for path in paths if not path.exists()]:
        parser.error(f"file not found: {missing[0]}")
    sys.stdout.writelines(f"{finding}\n" for finding in hard_statements(paths))


if __name__ == "__main__":
    main()
