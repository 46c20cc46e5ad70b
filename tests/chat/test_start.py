"""A chat loads at its start only what it needs, and still reports a missing package there."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.real_starts

PROGRAM = """
from converge.app import App
from converge.chat import chat_api
from converge.extensions.llm import ScriptedProvider

app = App()
chat_api(app, app.add("desk", "llm", model=ScriptedProvider(["Hello"])), user=lambda request: "ann")
"""


def run(code):
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False, timeout=60)


def test_it_loads_neither_the_models_of_ag_ui_nor_other_providers():
    loaded = run(f"{PROGRAM}\nimport sys; print(*sys.modules)").stdout.split()
    assert "converge.chat" in loaded
    assert not {"ag_ui.core", "converge.extensions.llm._providers.anthropic"} & {*loaded}


def test_a_missing_package_is_reported_at_the_start():
    ended = run(f"import sys; sys.modules['ag_ui'] = None\n{PROGRAM}")
    assert "ModuleNotFoundError: import of ag_ui" in ended.stderr
