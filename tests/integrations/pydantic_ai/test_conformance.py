"""Pydantic AI's suite for durable engines. It skips the case MCP unless its optional client is installed."""

from importlib import import_module
from importlib.metadata import version

import pytest
from pydantic_ai.capabilities import AbstractCapability

from converge.app import App, Retry
from converge.coordination._journal import JournalLog, read_calls
from converge.core.tools import current_call
from converge.pydantic_ai import durable
from converge.pydantic_ai._durable import Durability

if version("pydantic-ai-slim").startswith("2.81."):  # as in `make lowest`
    pytest.skip("the suite is new in Pydantic AI 2.82", allow_module_level=True)
conformance = import_module("pydantic_ai.durable_exec.conformance")


class Unchanged(AbstractCapability):
    """The suite builds each agent with a capability of the engine. Ours is added to the run, as users have it."""

    engine_spec = Durability.engine_spec


class Engine:
    name = "Converge"

    def __init__(self):
        self.runs = {}

    def durability(self):
        return Unchanged()

    async def run(self, agent, prompt, recorded=()):
        app = App("memory")

        @app.task(durable=True)
        async def job() -> str:
            if recorded and (call := current_call()).epoch == 1:  # as if this attempt had made them
                JournalLog(app._client.store, call.task_id).append(call.task_id, 1, recorded)
                raise Retry(0.001)
            return (await durable(agent).run(prompt)).output

        async with app.workers():
            output = await (handle := job.submit())
            calls = read_calls(app._client.store, handle.id)
        self.runs[handle.id] = agent, prompt, [*calls.items()]
        return conformance.EngineRun(handle.id, output, [each["name"] for each in calls.values()])

    async def recover(self, run, *, after=None):
        agent, prompt, calls = self.runs[run.id]
        return await self.run(agent, prompt, calls[:after])


class TestConverge(conformance.DurableEngineSuite):
    @pytest.fixture
    def engine(self):
        return Engine()

    def marks(self, name):
        return [pytest.mark.soak] if name in self.scenarios else []
