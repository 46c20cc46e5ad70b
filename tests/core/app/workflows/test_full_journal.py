"""The error of a full journal says what has filled it."""

import pytest

from converge.app import App, TaskFailed
from converge.app._workflows.attempt import replay

MIB = 2**20


async def test_the_error_names_the_steps_with_the_largest_results(monkeypatch):
    monkeypatch.setattr(replay, "MAX_JOURNAL_BYTES", 2 * MIB)
    app = App("memory")

    @app.step
    async def read_page() -> str:
        return "x" * (MIB // 5)

    @app.step
    async def screenshot(number: int) -> bytes:
        return bytes(MIB // 2)

    @app.task
    async def download() -> bytes:
        return bytes(3 * MIB)  # this stays with the subtask, and takes no room in the journal

    @app.workflow
    async def browse() -> None:
        await download.submit()
        await read_page()
        for number in range(10):
            await screenshot(number)

    async with app.workers():
        with pytest.raises(TaskFailed) as caught:
            await browse.submit()
    assert caught.value.reason == (
        "the journal of a task can hold 2 MiB, and its largest results are those of 'screenshot' (4 calls, 2.0 MiB), "
        "'read_page' (1 call, 0.2 MiB); store large results elsewhere and return their keys, or split the work into "
        "several tasks"
    )
