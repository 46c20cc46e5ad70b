"""A shop whose tasks wait for everything that a task can wait for."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from converge.app import App, Limit, TaskFailed, emit, receive, sleep
from converge.core.store import Store
from converge.inspection import StoreView
from tests.dashboard.browser import wait_until

HOSTILE = '<img src=x onerror="window.owned=1">\x1b[2J' + "W" * 80


def build(store: Store, note: str):
    app = App(store)

    @app.step
    async def look_up() -> str:
        return note

    @app.step
    async def notify() -> None:
        raise ValueError(note)

    @app.step(approval=True)
    async def pay(euros: int, note: str) -> None: ...

    @app.workflow
    async def refund(euros: int) -> None:
        await look_up()
        with suppress(TaskFailed):
            await notify()
        await emit({"note": note})
        await pay(euros, note)

    @app.task
    async def order(number: int) -> None:
        await refund.submit(40)

    @app.workflow
    async def rest() -> None:
        await sleep("cool off", 86_400)

    @app.workflow
    async def review(seconds: float | None) -> None:
        await receive("verdict", bool, timeout=seconds)

    @app.workflow
    async def day() -> None:
        await asyncio.gather(rest.submit(), order.submit(7), review.submit(None), review.submit(3600))

    @app.task(limits=[Limit(running=1)])
    async def pack() -> None:
        await asyncio.Future()

    return app, day, pack


@asynccontextmanager
async def open_shop(store: Store, note: str = HOSTILE) -> AsyncIterator[dict[str, str]]:
    """The ids of the tasks by title, once all of them wait."""
    app, day, pack = build(store, note)
    view = StoreView(store)

    def all_wait() -> bool:
        view.refresh()
        events = [task.events()[-1].event for task in view.tasks() if task.title != "day()"]
        agents = sum(agent.name != "app" for node in view.nodes() for agent in node.agents)
        return (events.count("waiting"), events.count("claimed"), agents) == (4, 2, 6)

    async with app.workers():
        for handle in (day.submit(), pack.submit(), pack.submit(), pack.options(delay=600).submit()):
            await handle.stored()
        await asyncio.to_thread(wait_until, all_wait)
        yield {task.title: task.id for task in view.tasks()}
