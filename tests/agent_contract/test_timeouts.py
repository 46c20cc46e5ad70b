"""When a test of the contract times out, its error names the usual cause."""

import asyncio

import pytest

from converge.app import Worker
from converge.extensions.llm.testing import AgentContract
from converge.extensions.llm.testing._model import Model
from converge.extensions.llm.testing._scene import Scene


class Queueing(Worker):
    async def work(self, task):
        return await asyncio.Queue().get()


class Impatient(AgentContract):
    patience = 0.5

    def build(self, url, instructions, tools, needs_approval):
        return Queueing


class GivingUp(AgentContract):
    def build(self, url, instructions, tools, needs_approval):
        raise TimeoutError("the framework has given up")


def run_a_scenario(contract, folder):
    with Model() as model:
        scene = Scene(contract, model.url, folder)
        contract.test_a_worker_sends_the_same_requests_as_the_agent_alone(
            scene=scene, model=model, tmp_path=folder, budget=None
        )


def test_a_wait_on_a_queue_is_named(tmp_path):
    with pytest.raises(TimeoutError, match=r"after 0\.5 s .* queue.* keeps its slot"):
        run_a_scenario(Impatient(), tmp_path)


def test_a_timeout_of_the_framework_keeps_its_own_text(tmp_path):
    with pytest.raises(TimeoutError, match=r"^the framework has given up$"):
        run_a_scenario(GivingUp(), tmp_path)
