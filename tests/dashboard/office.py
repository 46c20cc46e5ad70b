"""An office with typed functions, an approval, a schedule and an agent, for the tests of the API."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated, Literal

from msgspec import Meta

from converge.app import App, receive
from converge.core.capability import Capability
from converge.core.store import Store
from converge.core.tools import current_call
from converge.network.discovery import AgentDescriptor, DiscoveryService
from converge.network.nodes import AgentStatus, NodeDirectory, NodeRecord
from tests.dashboard.browser import wait_until


@dataclass
class Line:
    item: str
    count: Annotated[int, Meta(ge=1)] = 1


def build(store: Store) -> App:
    app = App(store)

    @app.task
    async def add(a: int, b: int) -> int:
        return a + b

    @app.task(name="shipped/invoice")
    async def invoice(
        total: Decimal, lines: list[Line], due: date | None = None, via: Literal["mail", "post"] = "mail"
    ):
        return str(total)

    @app.step(approval=True)
    async def pay(euros: int) -> str:
        return f"paid {euros}"

    @app.workflow
    async def refund(euros: int) -> str:
        return await pay(euros)

    @app.workflow
    async def review() -> str:
        return await receive("verdict", str)

    @app.every("0 3 29 2 *", timezone="Asia/Tokyo")
    async def report() -> str:
        return current_call().scheduled_at.isoformat()

    return app


@contextmanager
def open_office(store: Store) -> Iterator[None]:
    """Run the workers in a thread. The agent `support` is announced, and never answers."""
    started, ended = threading.Event(), threading.Event()

    async def work() -> None:
        async with build(store).workers():
            started.set()
            await asyncio.to_thread(ended.wait)

    DiscoveryService(store).register(AgentDescriptor("5" * 64, [], [Capability("support")]))
    agent = AgentStatus("5" * 64, "support", "LLMAgent", ("support",))
    NodeDirectory(store).write(NodeRecord("desk", "desk", 1, 1.0, "0.4.0", (agent,), ttl_sec=3600))
    thread = threading.Thread(target=asyncio.run, args=[work()])
    thread.start()
    try:
        assert started.wait(30)
        wait_until(lambda: store.get("schedule:report") and len(offered(store)) == 6)
        yield
    finally:
        ended.set()
        thread.join()


def offered(store: Store) -> set[str]:
    return {name for node in NodeDirectory(store).nodes() for agent in node.agents for name in agent.capabilities}
