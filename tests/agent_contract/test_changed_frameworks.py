"""A task with a budget or a grant fails if a release of a framework has renamed what its adapter hooks."""

import json
import os
import re
import shutil
import subprocess
import sys
from importlib.metadata import distribution, version

import pytest

PROGRAM = """
import json, sys
import {module}
from converge.app import App, TaskFailed

app = App("memory")


@app.task
async def talk() -> str:
    return "done"


@app.task(budget={{"requests": 2}})
async def talk_briefly() -> str:
    return "done"


@app.task(budget={{"requests": 2}})
def talk_plain() -> str:
    return "done"


async def outcome(function, **options):
    try:
        return await function.options(**options).submit()
    except TaskFailed as failed:
        return failed.reason


async def main():
    outcomes = {{
        "budget": await outcome(talk_briefly),
        "grant": await outcome(talk, user="ann", may=[]),
        "free": await outcome(talk),
    }}
    if "plain" in sys.argv:
        outcomes["plain"] = await outcome(talk_plain)
    print(json.dumps(outcomes))


if __name__ == "__main__":
    app.run(main())
"""
ADAPTERS = {
    "langchain-core": ("langchain_core", "converge-langgraph"),
    "langgraph": ("langgraph", "converge-langgraph"),
    "pydantic-ai-slim": ("pydantic_ai", "converge-pydantic-ai"),
    "openai-agents": ("agents", "converge-openai-agents"),
}


def install_release(folder, name, method, *, keeps_old_name=False):
    """Put a copy of the distribution `name` into `folder`, as version 99.0, in which `method` has another name."""
    installed = distribution(name)
    package = ADAPTERS[name][0]
    shutil.copytree(installed.locate_file(package), folder / package)
    for file in (folder / package).rglob("*.py"):
        source = file.read_text(encoding="utf-8")
        renamed = re.sub(rf"(?<=\.){method}\b|(?<=def ){method}\b", f"{method}_v2", source)
        if keeps_old_name:
            definition = rf"^    (async )?def {method}_v2\b"
            renamed = re.sub(definition, rf"    def {method}(self): ...\n\g<0>", renamed, flags=re.MULTILINE)
        if renamed != source:
            file.write_text(renamed, encoding="utf-8")
    write_metadata(folder, name, installed.read_text("RECORD"))


def write_metadata(folder, name, record):
    metadata = folder / f"{name.replace('-', '_')}-99.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 99.0\n")
    (metadata / "RECORD").write_text(record)


def run_tasks(folder, module, *arguments):
    (folder / "shop.py").write_text(PROGRAM.format(module=module))
    command = [sys.executable, "shop.py", *arguments]
    environment = os.environ | {"PYTHONPATH": str(folder)}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize(
    ("name", "method", "keeps_old_name"),
    [
        pytest.param("langchain-core", "_get_ls_params_with_defaults", False, marks=pytest.mark.soak),
        ("langchain-core", "_get_ls_params_with_defaults", True),
        ("langchain-core", "_agenerate", False),
        ("langgraph", "accept_push", False),
        ("langgraph", "_parse_input", False),
        ("langgraph", "interrupt_counter", False),
        ("pydantic-ai-slim", "get_wrapper_model", False),
        ("pydantic-ai-slim", "wrap_tool_execute", True),
        ("openai-agents", "get_response", False),
        ("openai-agents", "stream_response", True),
        ("openai-agents", "_fetch_response", False),
    ],
)
def test_only_tasks_with_limits_fail_and_the_error_names_both_versions(tmp_path, name, method, keeps_old_name):
    install_release(tmp_path, name, method, keeps_old_name=keeps_old_name)
    package, adapter = ADAPTERS[name]
    outcomes = run_tasks(tmp_path, "langchain_core" if name == "langgraph" else package)

    assert outcomes.pop("free") == "done"
    for reason in outcomes.values():
        assert f"{adapter} {version(adapter)} cannot hook into" in reason
        assert f"{name} 99.0" in reason
        assert method in reason


def test_a_plain_task_fails_too(tmp_path):
    install_release(tmp_path, "langchain-core", "_generate")
    assert "langchain-core 99.0" in run_tasks(tmp_path, "langchain_core", "plain")["plain"]


@pytest.mark.parametrize("is_installed", [False, True])
def test_a_module_of_the_program_with_the_name_of_a_framework_fails_no_task(tmp_path, is_installed):
    (tmp_path / "agents").mkdir()
    (tmp_path / "agents/__init__.py").touch()
    (tmp_path / "agents/run.py").touch()
    if is_installed:
        write_metadata(tmp_path, "shop", "agents/__init__.py,,\nagents/run.py,,\n")
    assert run_tasks(tmp_path, "agents.run") == {"budget": "done", "grant": "done", "free": "done"}
