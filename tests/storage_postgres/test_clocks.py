"""A machine whose clock differs from the database's says so, and leaves the schedules of the others alone."""

import asyncio
import time

import pytest
from click.testing import CliRunner

from converge.app import App, current_call
from converge.application._store_names import named_store
from converge.cli.main import cli
from converge.network.nodes import NodeDirectory, NodeRecord


@pytest.fixture
def set_clock(monkeypatch):
    true_time = time.time
    return lambda error: monkeypatch.setattr(time, "time", lambda: true_time() + error)


def doctor(url):
    return " ".join(CliRunner().invoke(cli, ["doctor", "--store", url]).output.split())


@pytest.mark.parametrize(("error", "words"), [(7, "ahead of"), (-7, "behind"), (4, None), (-4, None)])
def test_the_log_and_doctor_name_a_wrong_clock_on_any_machine(url, set_clock, caplog, error, words):
    with named_store(url).open(create=True) as store:
        set_clock(error)  # while it runs
        for _ in range(2):
            NodeDirectory(store).write(NodeRecord("node", "far", 1, 0.0, "0"))
        assert caplog.text.count(f"clock is 7 s {words}") == bool(words)
        assert ("clock" in caplog.text) == bool(words)
        assert ("the clock of this machine is" in doctor(url)) == bool(words)
        set_clock(0)
        said = doctor(url)
    assert ("the clock of far is" in said and f"{words} the database's" in said) == bool(words)
    assert "this machine" not in said


@pytest.mark.parametrize("error", [600, -3_600])
async def test_a_schedule_goes_by_the_clock_of_the_database(url, set_clock, error):
    began, app, ticks = time.time(), App(url), asyncio.Queue()
    set_clock(error)

    @app.every(1)
    async def tick() -> None:
        ticks.put_nowait(current_call().scheduled_at.timestamp())

    async with app.workers(), asyncio.timeout(20):
        assert 0 <= await ticks.get() - began < 20
