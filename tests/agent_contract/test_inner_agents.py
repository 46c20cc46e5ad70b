"""An agent in a tool keeps to the budget, although the app has added no agent of its framework."""

import subprocess
import sys

import pytest

PROGRAM = """
import importlib, sys
from converge.app import App, TaskFailed
from converge.extensions.llm.testing._model import Model

def contract(name):
    module, kind = name.split(":")
    return getattr(importlib.import_module(f"tests.agent_contract.{module}"), kind)()

outer, inner = map(contract, sys.argv[1:])

def look_up(text: str) -> str:
    "Look it up."
    return text

async def consult(text: str) -> str:
    "Ask a specialist."
    return await inner.run_alone(inner.build(model.url, "Help.", [look_up], ()), text)

with Model() as model:
    asked = model.script("inner", *[("look_up", str(number)) for number in range(8)])
    script, app = model.script("outer", ("consult", asked.prompt)), App("memory")
    agent = outer.add(app, "clerk", outer.build(model.url, "Delegate.", [consult], ()))
    try:
        app.run(agent.options(budget={"requests": 3}).ask(script.prompt))
    except TaskFailed:
        print(len(script.log), len(asked.log))
"""
FRAMEWORKS = ["test_pydantic_ai:TestPydanticAI", "test_langgraph:TestLangGraph", "test_openai_agents:TestOpenAIAgents"]
PAIRS = [(outer, inner) for outer in [*FRAMEWORKS, "test_llm_agent:TestLLMAgent"] for inner in FRAMEWORKS]


@pytest.mark.soak  # hooks are added once, so each pair needs a process
@pytest.mark.parametrize(("outer", "inner"), [pair for pair in PAIRS if pair[0] != pair[1]])
def test_an_inner_agent_of_another_framework_stops_at_the_budget(outer, inner, pytestconfig):
    command = [sys.executable, "-c", PROGRAM, outer, inner]
    done = subprocess.run(command, cwd=pytestconfig.rootpath, capture_output=True, text=True, check=False)
    assert done.stdout == "1 2\n", done.stderr
