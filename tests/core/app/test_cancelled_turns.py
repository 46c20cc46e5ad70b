"""A cancelled task keeps its turn and its `Limit` until its code has ended, for one lease at most."""

import asyncio
import threading
import time

import pytest

from converge.app import App, Limit

each_place = pytest.mark.parametrize("place", ["session", "limit"])


def queue_in(app, function, place, **options):
    """Return `function` as a task of which only one may run."""
    if place == "limit":
        return app.task(function, limits=[Limit(running=1)], **options)
    return app.task(function, **options).options(session="web-1")


def deploy_with(rollback_sec, host):
    async def deploy(version: int) -> None:
        host[f"begin {version}"] = time.time()
        try:
            await asyncio.sleep(3_600 if version == 1 else 0)
        except asyncio.CancelledError:
            await asyncio.sleep(rollback_sec)
            host["rolled back"] = time.time()
            raise

    return deploy


@pytest.mark.quick
@each_place
@pytest.mark.parametrize(("rollback_sec", "wait_sec"), [(0, 0), (20, 20), (60, 27)])
async def test_the_next_task_begins_after_the_rollback_or_one_lease(converge_sandbox, place, rollback_sec, wait_sec):
    app, host = App(), {}
    deploy = queue_in(app, deploy_with(rollback_sec, host), place)
    async with app.workers():
        first, second = await deploy.submit_many([1, 2]).stored()
        await asyncio.sleep(5)
        first.cancel()
        cancelled_at = time.time()
        await second
        await asyncio.sleep(rollback_sec)
    assert wait_sec <= host["begin 2"] - cancelled_at < wait_sec + 2


@each_place
async def test_so_it_does_after_a_timeout(converge_sandbox, place):
    app, host = App(), {}
    deploy = queue_in(app, deploy_with(20, host), place, timeout=60)
    async with app.workers():
        _first, second = await deploy.submit_many([1, 2]).stored()
        await second
    assert 0 <= host["begin 2"] - host["rolled back"] < 2


@each_place
async def test_a_task_that_is_cancelled_while_it_waits_lets_none_overtake(converge_sandbox, place):
    app, host = App(), {}
    deploy = queue_in(app, deploy_with(20, host), place)
    async with app.workers():
        *cancelled, last = await deploy.submit_many([1, 2, 3]).stored()
        for handle in cancelled:
            await asyncio.sleep(5)
            handle.cancel()
        await last
    assert "begin 2" not in host
    assert 0 <= host["begin 3"] - host["rolled back"] < 2


@each_place
@pytest.mark.parametrize("scheme", ["memory", "sqlite", "file"])
async def test_the_next_task_waits_for_a_thread(tmp_path, place, scheme):
    has_begun, may_end, host = threading.Event(), threading.Event(), []

    def deploy(version: int) -> None:
        host.append(f"begin {version}")
        has_begun.set()
        may_end.wait(30)
        host.append(f"end {version}")

    app = App() if scheme == "memory" else App(f"{scheme}:///{tmp_path / 'store'}")
    queued = queue_in(app, deploy, place, isolation="thread")
    async with app, app.workers():
        first, second = await queued.submit_many([1, 2]).stored()
        await asyncio.to_thread(has_begun.wait, 30)
        first.cancel()
        await asyncio.sleep(0.5)  # for the worker to notice, and to do something wrong
        may_end.set()
        await asyncio.wait_for(second, 30)
    assert host == ["begin 1", "end 1", "begin 2", "end 2"]
