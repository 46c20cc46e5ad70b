"""Reads the tests of a release: which of them are the same as another's, and which imports no longer resolve."""

import ast
import pkgutil
import re
import warnings
from collections import defaultdict
from functools import cache

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
DEFINITIONS = (*FUNCTIONS, ast.ClassDef)
IMPORTS = (ast.Import, ast.ImportFrom)
GONE = object()
MOVED_TEXTS = {
    'b"converge.runtime._tools."': 'b"converge._features.processes."',  # in the command line of a task process
    "table.NAMES": "__import__('converge.core._deprecated.names', fromlist=['NAMES']).NAMES",
}
"""`converge.core._moved` makes each moved module importable. These are the other ways in which a test names one."""


@cache
def resolve(name):
    """What `module:name` is in the present code, or GONE."""
    with warnings.catch_warnings(action="ignore"):
        for spelling in (name, name.replace(":", ".")):
            try:
                return pkgutil.resolve_name(spelling)
            except (ImportError, AttributeError):
                continue
    return GONE


def imported(statement):
    """The `module:name` or `module` that a statement with one import takes, if it is one."""
    if isinstance(statement, ast.ImportFrom):
        return f"{statement.module}:{statement.names[0].name}"
    return statement.names[0].name if isinstance(statement, ast.Import) else ""


def bound_names(node):
    """The names that a statement defines in its module."""
    if isinstance(node, DEFINITIONS):
        return [node.name]
    if isinstance(node, IMPORTS):
        return [alias.asname or alias.name.partition(".")[0] for alias in node.names]
    if isinstance(node, ast.Name):
        return [node.id] if isinstance(node.ctx, ast.Store) else []
    if isinstance(node, ast.comprehension):
        return []
    return [name for child in ast.iter_child_nodes(node) for name in bound_names(child)]


def statements_of(file):
    """The statements of a module, with one for each name that it imports."""
    for statement in ast.parse(file.read_bytes()).body:
        if isinstance(statement, ast.ImportFrom):
            yield from (ast.ImportFrom(statement.module, [alias], statement.level) for alias in statement.names)
        else:
            yield statement


class Module:
    def __init__(self, file):
        self.file = file
        self.statements = list(statements_of(file))
        self.definitions = defaultdict(list)  # name → the statements that define it
        self.common = []  # the statements that bear on every test, though none names them
        for statement in self.statements:
            names = bound_names(statement)
            for name in names:
                self.definitions[name].append(statement)
            decorators = "".join(map(ast.unparse, getattr(statement, "decorator_list", ())))
            is_docstring = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
            is_hook = any(name.startswith("pytest") and name != "pytest" for name in names)
            if is_hook or "autouse" in decorators or not (names or is_docstring):
                self.common.append(statement)


@cache
def describe(statement):
    """A statement as text that ignores layout and the place it imports from, and the words that it mentions."""
    if (name := imported(statement)).startswith("converge") and resolve(name) is not GONE:
        return f"{bound_names(statement)} = {id(resolve(name))}", set()
    words = set()
    for node in ast.walk(statement):
        if isinstance(node, ast.Name):
            words.add(node.id)
        elif isinstance(node, ast.arg):  # a fixture
            words.add(node.arg)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):  # a fixture, or a module for a child
            words.update([node.value, *re.findall(r"\btests(?:\.\w+)+", node.value)])
        elif isinstance(node, ast.ImportFrom):
            words.update(f"{node.module}:{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Import):
            words.update(alias.name for alias in node.names)
    return ast.unparse(statement), words


class Suite:
    """The folder `tests` of a checkout."""

    def __init__(self, root):
        self.root = root
        self.modules = {
            ".".join(file.relative_to(root).with_suffix("").parts): Module(file) for file in root.glob("tests/**/*.py")
        }

    def tests(self):
        """The id of each test function or class, with the text of all statements that it needs."""
        for name, module in self.modules.items():
            if module.file.name.startswith("test_"):
                path = module.file.relative_to(self.root).as_posix()
                for test, (statement, *_) in module.definitions.items():
                    if test.startswith(("test_", "Test")):
                        yield f"{path}::{test}", self._needed_by(name, statement)

    def _needed_by(self, name, test):
        parts = name.split(".")
        # tests/conftest.py is left out: it only sets up pytest and Hypothesis.
        conftests = [".".join([*parts[:depth], "conftest"]) for depth in range(2, len(parts))]
        fixtures = [self.modules[each] for each in (name, *conftests) if each in self.modules]
        waiting = [(fixtures[0], test), *((module, each) for module in fixtures for each in module.common)]
        found = set()
        while waiting:
            module, statement = waiting.pop()
            if statement not in found:
                found.add(statement)
                for word in describe(statement)[1]:
                    waiting += self._look_up(word, [module, *fixtures])
        return frozenset(describe(statement)[0] for statement in found)

    def _look_up(self, word, scopes):
        if not word.startswith("tests."):
            return [(module, each) for module in scopes for each in module.definitions.get(word, ())]
        place, _, name = word.partition(":")
        if name and (module := self.modules.get(place)):
            return [(module, each) for each in (*module.definitions.get(name, ()), *module.common)]
        place = word.replace(":", ".")
        module = self.modules.get(place) or self.modules.get(place.rpartition(".")[0])
        return [(module, each) for each in module.statements] if module else []

    def follow_moves(self):
        """Rewrite what the tests know of a place that has changed. Imports of moved modules work as they are."""
        for name, module in self.modules.items():
            old = new = module.file.read_text("utf-8")
            for released, present in MOVED_TEXTS.items():
                new = new.replace(released, present)
            if new != old:
                module.file.write_text(new, "utf-8")
                self.modules[name] = Module(module.file)

    def replace_gone_imports(self, promised):
        """Rewrite the modules that import a name that is gone and not `promised`, so that they still load."""

        def is_gone(statement):
            name = imported(statement)
            return name.startswith("converge") and name not in promised and resolve(name) is GONE

        @cache
        def is_affected(name):
            statements = self.modules[name].statements if name in self.modules else ()
            return any(is_gone(each) or is_affected(imported(each).partition(":")[0]) for each in statements)

        for name in filter(is_affected, self.modules):
            future, body = [], ["import gone as _gone"]
            for statement in self.modules[name].statements:
                names = bound_names(statement)
                if imported(statement).startswith("__future__"):
                    future.append(ast.unparse(statement))
                elif is_gone(statement):
                    body.append(f"{names[0]} = _gone.Placeholder({imported(statement)!r})")
                else:
                    wrapper = ast.parse(f"with _gone.defining(globals(), *{names}): pass").body[0]
                    wrapper.body = [statement]
                    body.append(ast.unparse(wrapper))
            self.modules[name].file.write_text("\n".join([*future, *body, ""]), "utf-8")
