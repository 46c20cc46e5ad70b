"""A function that works when it is called works as a task, a step, an agent and a subscriber."""

import asyncio
import dataclasses
import functools
from decimal import Decimal

import pytest

from converge.app import App
from converge.extensions.storage.memory import MemoryStore
from converge.inspection import TaskSubmitter
from tests.core.app import callables as forms
from tests.core.app.callables import Later, Scale, doubled, power
from tests.core.runtime.conftest import until

CALLS = {
    "async to plain": (forms.blocking(doubled), (2,), {}, 4),
    "plain to async": (forms.threaded(power), (3,), {}, 9),
    "passes a coroutine on": (forms.passing(doubled), (), {"number": 2}, 4),
    "needs the loop": (forms.scheduling(doubled), (2,), {}, 4),
    "injects": (forms.injecting(forms.query), (5,), {"loud": True}, ["Connection 5 1", True]),
    "injects before defaults": (forms.injecting(forms.query), (5, 6), {}, ["Connection 5 6", False]),
    "converts": (forms.parsing(power), ("3",), {}, 9),
    "no wraps": (forms.bare(forms.counted), (Later(1),), {}, Later(1)),
    "lru_cache": (functools.lru_cache(power), (3,), {}, 9),
    "partial": (functools.partial(power, 2), (), {"exponent": 3}, 8),
    "async partial": (functools.partial(doubled, 2), (), {}, 4),
    "method": (Scale().times, (2,), {}, 6),
    "object": (Scale(), (2,), {}, 6),
}


@pytest.mark.soak_cases("async to plain", "lru_cache")
@pytest.mark.parametrize(("function", "args", "kwargs", "result"), CALLS.values(), ids=CALLS)
async def test_it_works_as_a_task_a_step_and_an_agent(function, args, kwargs, result):
    app, other = App(MemoryStore()), App(MemoryStore())
    task, step, agent = app.task(function), other.step(function), App(MemoryStore()).agent(function)

    @other.workflow
    async def flow() -> bool:
        return await step(*args, **kwargs) == result

    async with app:
        assert [await task.submit(*args, **kwargs) for _ in range(2)] == [result] * 2
    async with other:
        assert await flow.submit()
    async with agent._program:
        assert await agent.ask(*args, **kwargs) == result


async def test_a_wrapped_function_works_as_a_subscriber_and_as_a_durable_task():
    app, seen = App(MemoryStore()), []
    topic, step = app.topic("numbers", int), app.step(power)

    @topic.subscribe(each="machine")
    @forms.blocking
    async def first(number):
        seen.append(number)

    topic.subscribe(functools.partial(lambda by, number: seen.append(by * number), 10), each="machine")

    @app.workflow
    @forms.passing
    async def flow(number: int) -> list[int]:
        return await asyncio.gather(step(number), step(number + 1))

    async with app:
        await topic.publish(1)
        await until(lambda: sorted(seen) == [1, 10])
        assert await flow.submit(2) == [4, 9]


async def test_all_kinds_of_parameters_and_forward_references_work_in_processes():
    args, kwargs = (1, 2, Later(3)), {"flag": True, "other": Later(4)}
    async with forms.app:
        assert await forms.anything.submit(*args, **kwargs) == forms.anything(*args, **kwargs)
        assert await forms.checked_only.submit(Decimal("1.5"), [Later(2)]) == Decimal(3)
        task_id = TaskSubmitter(forms.app.tasks).submit("anything", {"first": 1, "rest": [{"count": 3}]})
        assert await forms.anything.handle(task_id) == forms.anything(1, 0, Later(3))
    with pytest.raises(TypeError, match="the argument 'other' cannot be stored"):
        forms.anything.submit(1, other=5)
    with pytest.raises(TypeError, match="the keyword argument 'first' cannot be stored, as its name is taken"):
        forms.anything.submit(1, first=Later(1))


def test_a_hint_can_name_a_local_class():
    app = App(MemoryStore())

    @dataclasses.dataclass
    class Local:
        count: int

    @app.task
    async def count(local: Local) -> int:
        return local.count

    assert app.run(count.submit({"count": 2})) == 2


def test_a_generator_is_refused():
    def numbers():
        yield 1

    async def more():
        yield 1

    for function in (numbers, more, functools.partial(numbers)):
        with pytest.raises(TypeError, match=r"is a generator function; return a list, or call emit\(\)"):
            App().task(function)
