"""The frameworks behind the adapters cost nothing to those who do not use them."""

import re
import subprocess
import sys
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.packaging.conftest import FOLDERS, NAMES, PROJECTS, ROOT, clean_environ

pytestmark = pytest.mark.real_starts

FRAMEWORKS = {
    "a2a-sdk": "a2a",
    "langchain-core": "langchain_core",
    "langgraph": "langgraph",
    "openai-agents": "agents",
    "pydantic-ai-slim": "pydantic_ai",
}


def installed_by(target, venv):
    """The distributions that `make target` installs on a fresh machine, with all that they require."""
    command = ["make", "--dry-run", target, f"VENV={venv}"]
    environ = clean_environ() | {"MAKEFLAGS": ""}
    script = subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, text=True, check=True).stdout
    assert "--group" not in script
    waiting = [Requirement(PROJECTS[folder]["name"]) for folder in re.findall(r"-e \./(\S+)", script)]
    found = set()
    while waiting:
        wanted = waiting.pop()
        name = canonicalize_name(wanted.name)
        texts = PROJECTS[FOLDERS[name]]["dependencies"] if name in FOLDERS else metadata.requires(name) or ()
        for extra in {"", *wanted.extras}:
            if (name, extra) not in found:
                found.add((name, extra))
                needs = map(Requirement, texts)
                waiting += [each for each in needs if each.marker is None or each.marker.evaluate({"extra": extra})]
    return {name for name, _ in found}


def test_make_demo_installs_no_framework(tmp_path):
    installed = installed_by("demo", tmp_path)
    assert {"converge-core", "click"} <= installed
    assert installed & FRAMEWORKS.keys() == set()


def test_the_demo_of_the_frameworks_installs_them_and_every_distribution(tmp_path):
    assert installed_by("demo-frameworks", tmp_path) >= {
        *FRAMEWORKS,
        "uvicorn",
        *(PROJECTS[name]["name"] for name in NAMES),
    }


def test_help_and_loading_the_plugins_import_no_framework():
    code = """
import sys
from converge.cli.main import cli
from converge.plugins import default_manager
for arguments in (["--help"], ["plugins", "list"], ["a2a", "--help"]):
    cli(arguments, standalone_mode=False)
for name in ("a2a", "langgraph", "openai-agents", "pydantic-ai"):
    default_manager().find("agent", name)
default_manager().find("llm_provider", "pydantic-ai")
print("imported:", *sorted(sys.modules.keys() & sys.argv[1:]))
"""
    done = subprocess.run([sys.executable, "-c", code, *FRAMEWORKS.values()], capture_output=True, text=True)
    assert done.stdout.endswith("\nimported:\n"), done.stdout[-200:] + done.stderr
