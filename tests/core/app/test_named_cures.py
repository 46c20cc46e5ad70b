"""The errors of a newcomer name their cure, and the cure works."""

import asyncio

import pytest

from converge.app import App, TaskFailed, receive, sleep, tool
from converge.coordination.errors import TaskConflict
from converge.extensions.llm import Reply, ScriptedProvider, ToolCall


def call_review(messages):
    return "Done." if messages[-1].role == "tool" else Reply("", (ToolCall("1", "review", {}),))


@pytest.mark.parametrize(
    "wait",
    [lambda: receive("verdict"), lambda: sleep("pause", 5), lambda: asyncio.sleep(100)],
    ids=["receive", "sleep", "timeout"],
)
async def test_a_tool_that_waits_is_told_to_be_a_workflow(converge_sandbox, caplog, wait):
    @tool
    async def review() -> None:
        """Ask a person."""
        await wait()

    app = App()
    clerk = app.add("clerk", "llm", provider=ScriptedProvider(call_review), tools=[review])
    async with app:
        await clerk.ask("Review it.")
    assert "write @app.workflow on" in caplog.text
    assert "tools=[…]" in caplog.text


async def test_a_step_of_a_method_is_made_from_its_instance(converge_sandbox):
    app = App()

    class Loader:
        @app.step
        async def marked(self, count: int) -> int:
            return count

        async def records(self, count: int) -> int:
            return count

    records = app.step(Loader().records)

    @app.workflow
    async def load() -> int:
        with pytest.raises(TypeError, match=r"write app\.step\(instance\.marked\)"):
            await Loader().marked(3)
        with pytest.raises(TypeError) as other:
            await records()
        assert "app.step" not in str(other.value)
        return await records(3)

    async with app:
        assert await load.submit() == 3


async def test_asyncio_wait_takes_the_futures_of_handles(converge_sandbox):
    app = App()

    @app.task
    async def think(number: int) -> int:
        return number

    @app.workflow
    async def race(*, is_cured: bool) -> list[int]:
        handles = [think.submit(1), think.submit(2)]
        done, _ = await asyncio.wait([*map(asyncio.ensure_future, handles)] if is_cured else handles)
        return sorted(future.result() for future in done)

    async with app:
        with pytest.raises(TaskFailed, match=r"asyncio\.ensure_future\(handle\)"):
            await race.submit(is_cured=False)
        assert await race.submit(is_cured=True) == [1, 2]


def test_a_key_with_other_arguments_leads_to_its_handle(converge_sandbox):
    @App().task
    def think(number: int) -> int:
        return number

    think.options(key="a:b").submit(1)
    with pytest.raises(TaskConflict, match=r"choose a new key, or reach that task with think\.handle\(key='a:b'\)"):
        think.options(key="a:b").submit(2)
    assert think.handle(key="a:b").result() == 1


def test_the_help_of_receive_says_that_early_events_are_kept():
    assert "Events that were sent earlier are kept" in receive.__doc__
