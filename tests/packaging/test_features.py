"""The kernel does without its features until it uses one, and each feature is registered."""

import ast
import re
import tomllib
from functools import cache

from tests.packaging.conftest import ROOT
from tests.packaging.test_layers import settings

SOURCE = ROOT / "converge-core/src"
FEATURES = "converge._features."
MODULES = {
    ".".join(file.relative_to(SOURCE).with_suffix("").parts).removesuffix(".__init__"): file
    for file in SOURCE.rglob("*.py")
}
EXCEPTIONS = [line.split(" -> ") for line in settings()["contracts"][0]["ignored_imports"]]
FRONTS = {module for module, target in EXCEPTIONS if "*" in target and "*" not in module}
LAZY = {(module, target) for module, target in EXCEPTIONS if "*" not in target}
ONLY_FOR_TYPES = {
    ("converge.runtime.executor", "converge.coordination._negotiation.delegations"),
    ("converge.runtime.executor", "converge.coordination._negotiation.sessions"),
    ("converge.runtime.executor", "converge.coordination._polls.bidding"),
    ("converge.runtime.loop", "converge.coordination._approvals.approvals"),
    ("converge.runtime.node", "converge.coordination._approvals.approvals"),
}
"""Public signatures of the kernel name these classes. import-linter does not see such imports."""
LAZY_FRONTS = {"converge.app", "converge.application", "converge.observability.http"}
KERNEL = {
    name
    for name in MODULES
    if not re.match(r"converge\.(_features|adapters|inspection|testing)\b", name) and name not in FRONTS | LAZY_FRONTS
}


@cache
def tree_of(module):
    return ast.parse(MODULES[module].read_bytes())


def imports(node, *, at_load_time):
    """The features that `node` imports, also through their public modules."""
    if isinstance(node, ast.Import | ast.ImportFrom):
        module = getattr(node, "module", None)
        paths = [alias.name if module is None else f"{module}.{alias.name}" for alias in node.names]
        names = {path if path in MODULES else module or path for path in paths}
        return {name for name in names if name.startswith(FEATURES) or name in FRONTS | {"converge.observability.http"}}
    is_for_types = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    if at_load_time and (is_for_types or isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)):
        return set()
    return set().union(*(imports(child, at_load_time=at_load_time) for child in ast.iter_child_nodes(node)))


def test_the_kernel_imports_no_feature_at_load_time():
    modules = sorted(KERNEL | LAZY_FRONTS)
    assert [(name, target) for name in modules for target in imports(tree_of(name), at_load_time=True)] == []


def test_the_kernel_imports_only_the_listed_parts_of_features():
    found = {(name, target) for name in KERNEL for target in imports(tree_of(name), at_load_time=False)}
    assert found == LAZY | ONLY_FOR_TYPES
    assert len(found) <= 29, "reach the feature through a hook; lower this number when an import goes"


def test_the_public_module_of_a_feature_only_re_exports():
    definitions = (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    assert [name for name in FRONTS if any(isinstance(node, definitions) for node in tree_of(name).body)] == []


def test_each_folder_has_an_entry_point_and_names_its_files():
    manifest = tomllib.loads((ROOT / "converge-core/pyproject.toml").read_text())
    folders = [file.parent for file in (SOURCE / "converge/_features").glob("*/__init__.py")]
    expected = {folder.name: f"{FEATURES}{folder.name}:feature" for folder in folders}
    del expected["backtest"]  # each run imports the registered features, and none may import this one
    assert manifest["project"]["entry-points"]["converge.features"] == expected
    sorted_folders = [SOURCE / "converge/app/_workflows", SOURCE / "converge/coordination/_tasks"]
    parts = [file.parent for folder in sorted_folders for file in folder.glob("*/__init__.py")]
    for folder in {*folders, *sorted_folders, *parts}:
        named = re.findall(r"`(\w+)`", ast.get_docstring(ast.parse((folder / "__init__.py").read_bytes())))
        assert {file.stem for file in folder.glob("[a-z]*.py")} - {*named} == set(), folder.name
    for folder in parts:
        assert f"`{folder.name}`" in (folder.parent / "__init__.py").read_text(), folder.name
