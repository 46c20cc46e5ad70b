"""Which modules are public, and that no modules import each other in a circle."""

import json
from graphlib import TopologicalSorter

import pytest

from tests.packaging.conftest import NAMES, ROOT
from tests.packaging.test_layers import run_on, settings

pytestmark = pytest.mark.quick

PUBLIC = {
    "converge.a2a": ".",
    "converge.acp": ".",
    "converge.adapters": ".",
    "converge.app": ".",
    "converge.application": ". application config tools",
    "converge.chat": ".",
    "converge.cli": ". main",
    "converge.coordination": (
        ". approvals ballots bidding consensus contract_net controls delegation errors members negotiation paths "
        "pool_manager retention task_io task_manager task_trust"
    ),
    "converge.core": (
        ". agent capability clock decisions errors identity message plain pool store task text tools topic trust"
    ),
    "converge.dashboard": ".",
    "converge.dask": ".",
    "converge.extensions.crypto": ".",
    "converge.extensions.llm": ". adapters chat errors testing",
    "converge.extensions.mcp": ".",
    "converge.extensions.otel": ".",
    "converge.extensions.storage": "memory",
    "converge.extensions.storage.file": ".",
    "converge.extensions.storage.postgres": ".",
    "converge.extensions.storage.sqlite": ".",
    "converge.guests": ".",
    "converge.inspection": ".",
    "converge.langgraph": ".",
    "converge.mcp_server": ".",
    "converge.network": "discovery errors identity_registry network nodes replay_window",
    "converge.network.transport": "base local store",
    "converge.network.transport.nats": ".",
    "converge.network.transport.websocket": ".",
    "converge.observability": ". errors http logging metrics replay tracing",
    "converge.openai_agents": ".",
    "converge.ops": ".",
    "converge.outbox": ".",
    "converge.plugins": ". processes",
    "converge.policy": ". admission approval errors governance limits safety trust",
    "converge.pydantic_ai": ".",
    "converge.runtime": ". context dead_letters errors executor lifecycle limits loop node scheduler",
    "converge.skills": ".",
    "converge.testing": ". executor llm simulation store tool transport",
}
"""Package → its public modules; "." is the package itself. Users import from these. Each is a promise for good, so
a new module normally starts with an underscore, or lives in a folder that does."""
IMPORTS = """
import grimp, json
graph = grimp.build_graph(*sys.argv[1:], cache_dir=None, exclude_type_checking_imports=True)
print(json.dumps({module: sorted(graph.find_modules_directly_imported_by(module)) for module in graph.modules}))
"""


def test_the_public_modules_are_those_of_the_list() -> None:
    listed = {f"{package}.{name}".removesuffix("..") for package, names in PUBLIC.items() for name in names.split()}
    files = {file.relative_to(ROOT / name / "src") for name in NAMES for file in (ROOT / name).glob("src/**/*.py")}
    modules = {".".join(file.with_suffix("").parts).removesuffix(".__init__") for file in files}
    public = {module for module in modules if not any(part.startswith("_") for part in module.split("."))}
    assert sorted(public - listed) == [], "a new module is private: start its name with an underscore"
    assert sorted(listed - public) == [], "take these off the list"


def test_no_modules_import_each_other_in_a_circle() -> None:
    imports: dict[str, list[str]] = json.loads(run_on(ROOT, IMPORTS, *settings()["root_packages"]).stdout)
    assert len(imports) > 200
    TopologicalSorter(imports).prepare()  # a CycleError tells the modules of a circle
