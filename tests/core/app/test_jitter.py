"""Work that fails together does not return together, and no retry comes earlier than its backoff says."""

import asyncio
from collections import defaultdict

import pytest

from converge.app import App
from converge.testing.simulation import run_in_virtual_time

BACKOFF = 60


@pytest.mark.quick
@pytest.mark.parametrize("kind", ["task", "step", "step of a task"])
def test_a_hundred_retries_are_spread_out(kind):
    app = App("memory")
    tries = defaultdict(list)

    async def send(number: int) -> None:
        tries[number].append(asyncio.get_running_loop().time())
        if len(tries[number]) == 1:
            raise ConnectionError

    if kind == "task":
        deliver = app.task(retries=1, backoff=BACKOFF, concurrency=100)(send)
    else:
        step = app.step(retries=1, backoff=BACKOFF)(send)

        @(app.workflow if kind == "step" else app.task)(concurrency=100)
        async def deliver(number: int) -> None:
            await step(number)

    async def main():
        async with app:
            await asyncio.gather(*(deliver.submit(number) for number in range(100)))

    run_in_virtual_time(main())

    pauses = [second - first for first, second in tries.values()]
    assert min(pauses) >= BACKOFF
    assert max(pauses) <= BACKOFF * 1.5 + 1
    assert len({round(pause) for pause in pauses}) >= 20
