"""Cells that are run again."""

import pytest

from converge.app import App, Worker

CELL = """
@app.step
def step() -> int:
    return {0}

@app.workflow
async def flow() -> int:
    return await step()

@app.task
{1}

@app.agent
def clerk() -> int:
    return {0}

class Mine(Worker):
    async def work(self, task):
        return {0}

mine = app.add("mine", Mine)
"""


async def test_definitions_replace_the_old_ones_also_while_workers_run():
    cells = {"__name__": "__main__", "app": (app := App()), "Worker": Worker}
    for number in (0, 1):
        exec(CELL.format(number, "def job() -> int: return 1"), cells)
    async with app:
        assert await cells["job"].submit() == await cells["clerk"].ask() == 1
        exec(CELL.format(2, "async def job(a: int) -> int: return a"), cells)
        calls = cells["job"].submit(2), cells["clerk"].ask(), cells["flow"].submit(), cells["mine"].ask("")
        assert [await each for each in calls] == [2, 2, 2, 2]


@pytest.mark.parametrize(
    "cell",
    [
        "@app.task(name='job')\ndef one(): ...\n@app.task(name='job')\ndef two(): ...",
        "for n in (1, 2):\n    @app.task\n    def job(n=n): ...",
        f"__file__ = {__file__!r}\n@app.task\ndef job(): ...\n@app.task\ndef job(): return 1",
    ],
)
def test_two_functions_of_one_name_are_refused(cell):
    with pytest.raises(ValueError, match="this app already has 'job'"):
        exec(cell, {"__name__": "__main__", "app": App()})
