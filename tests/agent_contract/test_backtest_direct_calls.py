"""A backtest stops the code around a framework's agent that calls one of its tools as a plain function."""

import json
import os
import subprocess
import sys

import pytest

from converge.extensions.llm.testing._completions import Completion, events
from converge.extensions.llm.testing._server import LoopbackServer, Raw

pytestmark = pytest.mark.fork_frameworks

PROGRAM = '''
import os

import agents
import pydantic_ai
from langchain_core.tools import tool as langchain_tool
from openai import AsyncOpenAI
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from converge.app import App, tool
from converge.extensions.llm import LLMAgent, ScriptedProvider

app = App("sqlite:shop.db")
client = AsyncOpenAI(base_url=os.environ["MODEL_URL"], api_key="key", max_retries=0)
pydantic_model = OpenAIChatModel("gpt-4o-mini", provider=OpenAIProvider(openai_client=client))
openai_model = agents.OpenAIChatCompletionsModel("gpt-4o-mini", client)
exporter = agents.tracing.processors.BackendSpanExporter("key", endpoint=os.environ["MODEL_URL"], max_retries=1)
agents.set_trace_processors([agents.tracing.processors.BatchTraceProcessor(exporter, schedule_delay=0.01)])
GREETING = "Be brief."


def effect(name):
    with open("effects.txt", "a") as effects:
        effects.write(name + "\\n")
    return "Help."


instructed = pydantic_ai.Agent(pydantic_model)


@instructed.tool_plain
def count_visit() -> str:
    return effect("count_visit")


@instructed.instructions
def instructions() -> str:
    return count_visit()


async def reserve() -> str:
    return effect("reserve")


async def open_basket(task):
    return await reserve()


def greet(shop: str = "") -> str:
    effect("greet")
    return GREETING


@langchain_tool
def ship() -> str:
    """Ship the order."""
    return effect("ship")


class Rules:
    limit = 20

    def limit_in_euros(self) -> int:
        return self.limit

    def check(self, answer):
        return None if self.limit_in_euros() and greet() else "too much"


@app.workflow
async def graph_tool(question: str) -> str:
    return await ship.ainvoke({})


def openai_agent(instructions):
    return agents.Agent("desk", instructions=instructions, model=openai_model, tools=[agents.function_tool(greet)])


rules = Rules()
checks = {"tools": [tool(rules.limit_in_euros)], "check_answer": rules.check}
askers = [
    app.add("instructions", instructed),
    app.add("deps", pydantic_ai.Agent(pydantic_model, tools=[reserve]), deps=open_basket),
    app.add("openai", openai_agent(lambda context, agent: greet())),
    app.add("traced", openai_agent("Help.")),
    app.add("checked", LLMAgent, ScriptedProvider(lambda _: "Hi"), **checks),
    graph_tool,
]


async def main():
    for asker in askers:
        await asker.submit(asker.name)


if __name__ == "__main__":
    app.run(main())
'''


class Model(LoopbackServer):
    def respond(self, seen):
        reply = Completion("gpt-4o-mini", "Hello.", (), "stop", 10, 5)
        if seen.body.get("stream"):
            return Raw(b"".join(events(reply.chunks())), "text/event-stream", headers={"Connection": "close"})
        return Raw(json.dumps(reply.whole()).encode(), headers={"Connection": "close"})


def test_a_tool_of_a_framework_is_guarded_and_a_guard_changes_no_request_or_digest(tmp_path):
    for framework in ("agents", "pydantic_ai", "langchain_core"):
        pytest.importorskip(framework)
    (tmp_path / "shop.py").write_text(PROGRAM)
    with Model() as model:

        def run(*arguments):
            variables = os.environ | {"MODEL_URL": f"{model.root}/v1"}
            command = [sys.executable, *arguments]
            return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)

        recorded = run("shop.py")
        assert recorded.returncode == 0, recorded.stderr
        (tmp_path / "effects.txt").unlink()
        done = run("-m", "converge.cli", "backtest", "shop.py", "--json")

    verdicts = [json.loads(line) for line in done.stdout.splitlines()]
    found = {
        verdict["title"].partition("(")[0]: "".join(verdict["notes"]) or verdict["verdict"] for verdict in verdicts
    }
    assert {title: text.rpartition("add ")[2] for title, text in found.items()} == {
        "instructions": "--live count_visit",
        "deps": "--live reserve",
        "openai": "--live greet",
        "graph_tool": "--live ship",
        "traced": "same",
        "checked": "same",
    }, done.stderr
    assert "Models: 0 requests" in done.stderr
    assert not (tmp_path / "effects.txt").exists()
