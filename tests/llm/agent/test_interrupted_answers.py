"""After a deploy, each kind of task that it has interrupted goes on before the backlog. Time is virtual."""

import asyncio

import pytest

from converge.app import App, Limit, tool
from converge.extensions.llm import LLMAgent, ScriptedProvider
from converge.testing.simulation import run_in_virtual_time
from tests.llm.agent.chatting import calls


@pytest.mark.parametrize("kind", ["task", "workflow", "agent", "limited task", "subtask"])
def test_the_interrupted_task_is_the_first_after_a_restart(kind):
    app = App()
    begun = []

    async def ship(order: str) -> str:
        """Ship an order."""
        begun.append(order)
        await asyncio.sleep(1_000 if len(begun) == 1 else 1)
        return "shipped"

    def calling(work):
        async def sell(order: str) -> str:
            return await work(order)

        return sell

    def reply(messages):
        return "Done." if messages[-1].role == "tool" else calls("ship", order=messages[-1].content)

    seller = {
        "task": lambda: app.task(concurrency=1)(ship),
        "workflow": lambda: app.workflow(concurrency=1)(calling(app.step(ship))),
        "agent": lambda: app.add("desk", LLMAgent, ScriptedProvider(reply), tools=[tool(ship)], concurrency=1),
        "limited task": lambda: app.task(limits=[Limit(running=1), Limit(running=1, per="order")])(ship),
        "subtask": lambda: app.workflow(calling(app.task(concurrency=1)(ship).submit)),
    }[kind]()

    async def main():
        assert not app.tasks.blocking
        async with app.workers():
            handles = [seller.submit(order) for order in "abcde"]
            await asyncio.sleep(60)
        async with app.workers():
            await asyncio.gather(*handles)

    run_in_virtual_time(main())
    assert begun[0] == begun[1], begun
    assert sorted(begun[1:]) == [*"abcde"]
