"""Running the agents of an app in its own process."""

from __future__ import annotations

from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING

from converge.network.discovery import DiscoveryService
from converge.network.transport.local import LocalTransport
from converge.network.transport.store import StoreMailboxes, StoreTransport
from converge.runtime.errors import ConfigError
from converge.runtime.loop import AgentRuntime
from converge.runtime.node import Node

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence
    from pathlib import Path

    from converge.app._client import Client
    from converge.coordination.retention import Retention
    from converge.core.agent import Agent

__all__ = ["running"]

_RELEASE_INTERVAL_SEC = 1.0


@asynccontextmanager
async def running(agents: Sequence[Agent], client: Client, config: Path) -> AsyncIterator[None]:
    """Run `agents` on the store of `client` while the block runs. The first one releases all claims that expire."""
    has_workers = len(agents) > 1  # an app that only submits must not change the retention of the store
    async with Node(retention=_retention(config) if has_workers else None) as node, AsyncExitStack() as stack:
        store, tasks = client.store, client.tasks
        discovery, mailboxes = DiscoveryService(store), StoreMailboxes(store)
        for agent in agents:
            runtime = AgentRuntime(
                agent,
                StoreTransport(agent.id, store, mailboxes=mailboxes) if client.is_shared else LocalTransport(agent.id),
                task_manager=tasks,
                discovery_service=discovery,
                store=store,
                node=node,
                claim_ttl_interval_sec=_RELEASE_INTERVAL_SEC if agent is agents[0] else None,
            )
            await stack.enter_async_context(runtime)
        yield


def _retention(file: Path) -> Retention | None:
    """Return the retention in `file`, if any. Raises `ConfigError` for rules that would not be enforced here."""
    if not file.exists():
        return None
    from converge.application.config import Config, load_config  # most apps have no configuration

    config = load_config(file)
    for table, is_set in (("[approvals]", config.approvals.needed_for), ("[limits]", config.limits != Config().limits)):
        if is_set:
            raise ConfigError(config.place(table), "only `converge run` enforces this; start the program with it")
    return config.retention
