"""Each kind of agent can be asked by name, and its conversation can be erased while it runs."""

import asyncio
from importlib import import_module

import pytest

from converge.extensions.llm.testing._model import Model
from converge.extensions.llm.testing._scene import NAME, Scene
from converge.inspection import Selector, TaskSubmitter
from converge.ops import Operator
from tests.agent_contract.test_inner_agents import FRAMEWORKS


@pytest.mark.soak
@pytest.mark.parametrize("contract", [*FRAMEWORKS, "test_llm_agent:TestLLMAgent"])
async def test_an_erased_conversation_is_neither_stored_nor_remembered(contract, tmp_path):
    module, kind = contract.split(":")
    with Model() as model:
        scene = Scene(getattr(import_module(f"tests.agent_contract.{module}"), kind)(), model.url, tmp_path)
        ann = scene.add(**({"retries": 7} if contract in FRAMEWORKS else {})).options(session="ann")
        first = model.script("mulberry-1", ("look_up", "mulberry"))
        second, last = model.script("mulberry-2", faults={0: ["hold"]}), model.script("last")
        async with scene.app:
            tasks, store = scene.app.tasks, scene.app.tasks.store
            await (handle := ann.submit(first.prompt))
            task_id = TaskSubmitter(tasks).submit(NAME, {}, objective=second.prompt, session="ann", check=True)
            await scene.until(second.is_held, task_id)
            assert first.answer in second.requests[0].text
            assert tasks.get_task(task_id).constraints == tasks.get_task(handle.id).constraints

            Operator(store).cancel(Selector(session="ann"))  # its worker has not noticed yet
            report = Operator(store).forget(Selector(session="ann"))
            assert (report.count, report.histories, report.left) == (2, 1, {})
            model.release()
            assert await asyncio.wait_for(ann.ask(last.prompt), 30) == last.answer
        assert "mulberry" not in last.requests[0].text
        assert [key for key in store.list("") if "mulberry" in repr(store.get(key))] == []
