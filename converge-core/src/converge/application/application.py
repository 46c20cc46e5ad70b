"""The agents of one process of a run, with the store and the managers that they share."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from functools import partial
from importlib.util import find_spec
from itertools import groupby
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from converge.application._health import ProcessMonitor, check_http
from converge.application._keys import Member, members
from converge.application._plugins import ConfiguredPlugins, ToolSources
from converge.coordination.approvals import Approvals
from converge.coordination.bidding import StoredAuctions
from converge.coordination.delegation import DelegationProtocol
from converge.coordination.errors import PoolExists
from converge.coordination.negotiation import NegotiationProtocol
from converge.coordination.pool_manager import PoolManager
from converge.coordination.retention import Sweeper
from converge.coordination.task_manager import TaskManager, TaskProgress
from converge.coordination.task_trust import TaskTrust
from converge.core._user_code import call_in_thread
from converge.core.errors import StoreError
from converge.core.topic import Topic
from converge.network.discovery import DiscoveryService
from converge.network.transport.store import StoreMailboxes
from converge.observability.logging import configure_logging
from converge.observability.metrics import MetricsCollector
from converge.policy.limits import Limiter, Limits, SharedLimiter
from converge.runtime._inbox import Inbox
from converge.runtime.dead_letters import DeadLetterQueue
from converge.runtime.errors import AgentFailed, ConfigError
from converge.runtime.limits import DecisionLimits
from converge.runtime.loop import AgentRuntime
from converge.runtime.node import Node

if TYPE_CHECKING:
    from converge.application.config import Config
    from converge.core.store import Store
    from converge.network.transport.base import Transport
    from converge.plugins import PluginManager
    from converge.runtime.lifecycle import Lifecycle

__all__ = [
    "Application",
    "OnProgress",
    "Watch",
    "check",
    "create_pools",
    "in_thread",
    "limits_of",
    "log_as_configured",
    "pool_limiters",
    "reporting",
]

OnProgress = Callable[[TaskProgress], None]
"""Called a few times a second with the progress of the tasks."""

Watch = Callable[[ProcessMonitor], AbstractAsyncContextManager[object]]
"""Returns a context that is open while the agents of a process run, to report their health."""

_PROGRESS_INTERVAL_SEC = 0.1
_START_TOGETHER = 256  # more would wait for each other until their start times out
_CLOSE_TIMEOUT_SEC = 5.0
_LAST_PROGRESS_SEC = 1.0
_T = TypeVar("_T")
_log = logging.getLogger(__name__)


def check(config: Config, plugins: PluginManager | None = None) -> None:
    """Raise `ConfigError` or `PluginError` for any problem in `config` that can be found without running it.

    Imports the plugins that the configuration names and the user's own agent classes. `plugins` as for `Application`.
    """
    if not config.agents:
        raise ConfigError(config.file.name, "there are no [[agents]] to run")
    if config.run.processes > 1 and find_spec("fcntl") is None:
        raise ConfigError(config.place("[run] processes"), "several processes need Linux or macOS; use one, or WSL")
    ConfiguredPlugins(config, plugins).check()
    check_http(config)
    pools = {pool.id for pool in config.pools}
    for agent in config.agents:
        for name in agent.pools:
            if name not in pools:
                raise ConfigError(f"{agent.place} pools", f"there is no pool {name!r}; add [[pools]] with this id")
    names = [agent.name for agent in (*config.agents, *config.agents_elsewhere)]
    if config.run.until not in (None, *names):
        place = config.place("[run] until")
        raise ConfigError(place, f"no agent is named {config.run.until!r}; the agents are {', '.join(names)}")


def log_as_configured(config: Config) -> None:
    """Send the log of this process where `[log]` says. Raises `ConfigError` when that cannot be written."""
    log = config.log
    file = None if log.file is None else config.folder / log.file
    try:
        configure_logging(log.level, json=log.format == "json", file=file)
    except OSError as error:
        raise ConfigError(config.place("[log] file"), f"{file} cannot be written: {error.strerror}") from None
    tells_retention = log.level == "warning" and config.run.until is None and config.store["use"] != "memory"
    logging.getLogger("converge.coordination.retention").setLevel(logging.INFO if tells_retention else logging.NOTSET)


def create_pools(config: Config, pools: PoolManager) -> None:
    """Create the `[[pools]]` that are missing. Raises `ConfigError` when one exists with other settings."""
    for index, pool in enumerate(config.pools):
        spec = {
            "id": pool.id,
            "topics": [Topic(name) for name in pool.topics],
            "admission_policy": pool.admission,
            "governance": pool.governance,
            "trust_model": pool.trust,
            "trust_threshold": pool.trust_threshold,
        }
        try:
            pools.create_pool(spec)
        except PoolExists as error:
            raise ConfigError(config.place(f"[[pools]] {index}"), str(error)) from None


class _Shared(NamedTuple):
    """What all agents of a process use."""

    store: Store
    tasks: TaskManager
    pools: PoolManager
    discovery: DiscoveryService
    approvals: Approvals
    metrics: MetricsCollector
    lifecycle: Lifecycle | None
    tool_sources: ToolSources
    pool_limiters: dict[str, Limiter]
    node: Node


class Application:
    """Runs the agents of process number `process` (from 0) of `config`.

    `watch` is entered before they start. `plugins` finds the plugins, by default the manager of the process; what the
    configuration disables is disabled for this application only. `agents` replace those whose keys are in the state
    folder.
    """

    def __init__(
        self,
        config: Config,
        process: int = 0,
        watch: Watch | None = None,
        *,
        plugins: PluginManager | None = None,
        agents: Iterable[Member] | None = None,
    ) -> None:
        self._config, self._process, self._watch = config, process, watch
        self._plugins = ConfiguredPlugins(config, plugins)
        self._members = members(config, process) if agents is None else list(agents)
        self._until = {member.name for member in self._members if member.config.name == config.run.until}
        self._runtimes: dict[str, AgentRuntime] = {}  # once all have started

    @property
    def runtimes(self) -> Mapping[str, AgentRuntime]:
        """The runtimes of the agents by name; empty until all have started."""
        return self._runtimes

    async def run(self, on_progress: OnProgress | None = None, stop: asyncio.Event | None = None) -> bool:
        """Run until the agents named by `until` have ended (True) or `stop` is set (False).

        Raises `ConfigError` or a `PluginError` for what cannot be built, and `AgentFailed` when the runtime of an agent
        fails. Agents, managers and store are closed in every case.
        """
        stop = asyncio.Event() if stop is None else stop
        async with AsyncExitStack() as stack:
            shared = await self._open_shared(stack)
            transports: list[Transport] = []
            inboxes: list[Inbox] = []
            runtimes: dict[str, AgentRuntime] = {}
            mailboxes = StoreMailboxes(shared.store)
            for member in self._members:
                transports.append(self._plugins.transport(member.identity, shared.store, mailboxes))
                inboxes.append(Inbox())
                runtimes[member.name] = self._runtime(member, shared, transports[-1], inboxes[-1])
            stack.push_async_callback(_stop, runtimes.values())
            monitor = ProcessMonitor(
                shared.metrics,
                runtimes,
                transports,
                inboxes,
                tasks=shared.tasks,
                node=shared.node,
                lifecycle=shared.lifecycle,
                parts={"tasks": shared.tasks, "pools": shared.pools, "discovery": shared.discovery},
            )
            stack.callback(monitor.close)
            if self._watch is not None:
                await stack.enter_async_context(self._watch(monitor))
            if not await self._start_unless_stopped(runtimes, shared, stop):
                return False
            self._runtimes = runtimes
            if on_progress is not None:
                await stack.enter_async_context(reporting(shared.tasks, on_progress))
            return await self._wait_for_end(runtimes, stop)

    async def _open_shared(self, stack: AsyncExitStack) -> _Shared:
        """Open the store and the services that use it; `stack` closes them."""
        config = self._config
        store = await stack.enter_async_context(in_thread(self._plugins.open_store))
        tasks, pools = await stack.enter_async_context(in_thread(partial(self._managers, store)))
        tool_sources = ToolSources()
        stack.push_async_callback(tool_sources.close)
        metrics = MetricsCollector()
        return _Shared(
            store,
            tasks,
            pools,
            DiscoveryService(store),
            Approvals(store),
            metrics,
            self._plugins.lifecycle(metrics),
            tool_sources,
            pool_limiters(config, store),
            await stack.enter_async_context(Node(retention=config.retention)),
        )

    @contextmanager
    def _managers(self, store: Store) -> Iterator[tuple[TaskManager, PoolManager]]:
        with ExitStack() as stack:
            tasks, pools = TaskManager(store), PoolManager(store, plugins=self._plugins.manager)
            stack.callback(tasks.close)
            create_pools(self._config, pools)
            if self._process == 0:
                Sweeper(store, self._config.retention, tasks=tasks)._log_retention()
            if any(pool.trust is not None for pool in self._config.pools):
                trust = TaskTrust(store, pools=pools)
                stack.callback(trust.close)
                stack.callback(tasks.add_listener(trust))
            yield tasks, pools

    def _runtime(self, member: Member, shared: _Shared, transport: Transport, inbox: Inbox) -> AgentRuntime:
        plugins, store, agent = self._plugins, shared.store, self._plugins.agent(member)
        approval_policy = plugins.approval_policy(member.config, is_needed=bool(agent.needs_approval))
        releases_claims = member is self._members[0]  # one agent does it for all of the process
        return AgentRuntime(
            agent,
            transport,
            shared.pools,
            shared.tasks,
            shared.metrics,
            inbox=inbox,
            discovery_service=shared.discovery,
            tool_registry=plugins.tools(member.config, agent.id, shared.tool_sources),
            executor_factory=plugins.executor_factory(member.config),
            executor_kwargs={
                "custom_handlers": plugins.handlers(
                    agent=agent,
                    agent_id=agent.id,
                    store=store,
                    task_manager=shared.tasks,
                    pool_manager=shared.pools,
                    discovery_service=shared.discovery,
                ),
                "votes_store": store,
                "bidding_protocols": StoredAuctions(store),
                "negotiation_protocol": NegotiationProtocol(store),
                "delegation_protocol": DelegationProtocol(store),
                "limits": limits_of(member, self._config, shared.pool_limiters),
            },
            claim_ttl_interval_sec=self._config.run.release_interval_sec if releases_claims else None,
            lifecycle=shared.lifecycle,
            dead_letters=DeadLetterQueue(agent.id, store),
            approvals=None if approval_policy is None else shared.approvals,
            approval_policy=approval_policy,
            store=store,
            node=shared.node,
            on_last_turn=partial(self._has_ended, member.name),
        )

    def _has_ended(self, name: str) -> None:
        """Stop all agents once the last `until` agent has ended. Does so directly, as the event loop may be busy."""
        if name in self._until:
            self._until.remove(name)
            if not self._until:
                self._end_all()

    def _end_all(self, _: object = None) -> None:
        for runtime in self._runtimes.values():
            runtime.begin_stop()

    async def _start_unless_stopped(
        self, runtimes: dict[str, AgentRuntime], shared: _Shared, stop: asyncio.Event
    ) -> bool:
        """Start the agents; False when `stop` is set before all have started."""
        starting = asyncio.create_task(self._start(runtimes, shared))
        stopped = asyncio.create_task(stop.wait())
        try:
            await asyncio.wait({starting, stopped}, return_when=asyncio.FIRST_COMPLETED)
            if starting.done():
                starting.result()
                return True
            return False
        finally:
            stopped.cancel()
            if not starting.done():
                starting.cancel()
                await asyncio.gather(_stop(runtimes.values()), asyncio.wait({starting}))

    async def _start(self, runtimes: dict[str, AgentRuntime], shared: _Shared) -> None:
        await shared.tool_sources.open()
        tools = {member.config.name: runtimes[member.name].tool_names() for member in self._members}
        await self._plugins.check_approval_tools(tools)
        for group in _start_groups(self._members):
            for member in group:
                if member.config.pools:
                    await shared.node.caller(shared.pools)(self._join_pools, shared.pools, member)
            with self._plugins.approval_errors(group[0].config):
                await _start_together([runtimes[member.name] for member in group])

    def _join_pools(self, pools: PoolManager, member: Member) -> None:
        for pool in member.config.pools:
            if not pools.join_pool(member.identity.fingerprint, pool):
                raise ConfigError(
                    f"{member.config.place} pools",
                    f"pool {pool!r} does not admit {member.name}, whose id is {member.identity.fingerprint}",
                )

    async def _wait_for_end(self, runtimes: dict[str, AgentRuntime], stop: asyncio.Event) -> bool:
        """Wait until the agents that `until` names have ended, or all; raises as soon as one has failed."""
        until = {member.name for member in self._members if member.config.name == self._config.run.until}
        running: set[asyncio.Task[object]] = {
            asyncio.create_task(runtime.wait_stopped(), name=name) for name, runtime in runtimes.items()
        }
        stopped: asyncio.Task[object] = asyncio.create_task(stop.wait())
        stopped.add_done_callback(self._end_all)
        try:
            while running:
                done, _ = await asyncio.wait({*running, stopped}, return_when=asyncio.FIRST_COMPLETED)
                if stopped in done:
                    return False
                for task in running & done:
                    if (error := task.exception()) is not None:
                        raise AgentFailed(f"agent {task.get_name()} has failed: {error}") from error
                running -= done
                if until and not until & {task.get_name() for task in running}:
                    break
            return True
        finally:
            for task in {*running, stopped}:
                task.cancel()


def pool_limiters(config: Config, store: Store) -> dict[str, Limiter]:
    """Return the limiters of the pools that have limits. Members in all processes on `store` share them."""
    limits = {pool.id: pool.limits for pool in config.pools if pool.limits is not None}
    return {pool: SharedLimiter(given, f"pool {pool}", store) for pool, given in limits.items()}


def limits_of(member: Member, config: Config, pools: Mapping[str, Limiter]) -> DecisionLimits | None:
    """Return the limits of an agent: its entry's, or else those of `[limits]`, and its pools'. None if it has none."""
    own = config.limits if member.config.limits is None else member.config.limits
    limiters = [pools[name] for name in member.config.pools if name in pools]
    if own != Limits():
        limiters.insert(0, Limiter(own, f"agent {member.name}"))
    return DecisionLimits(limiters) if limiters else None


def _start_groups(members: Iterable[Member]) -> Iterator[list[Member]]:
    """Yield the members in their order, in groups that start together.

    Each group is of one `[[agents]]` entry: agents of a later entry may rely on those of the earlier ones.
    """
    for _, group in groupby(members, key=lambda member: id(member.config)):
        same = list(group)
        for first in range(0, len(same), _START_TOGETHER):
            yield same[first : first + _START_TOGETHER]


async def _start_together(runtimes: Iterable[AgentRuntime]) -> None:
    """Start all of `runtimes` at once. When one fails, the others that are still starting are cancelled."""
    error = None
    try:
        async with asyncio.TaskGroup() as group:
            for runtime in runtimes:
                group.create_task(runtime.start())
    except BaseExceptionGroup as errors:
        error = errors.exceptions[0]
    if error is not None:
        raise error


async def _stop(runtimes: Iterable[AgentRuntime]) -> None:
    await asyncio.gather(*(runtime.stop() for runtime in runtimes))


@asynccontextmanager
async def reporting(tasks: TaskManager, on_progress: OnProgress) -> AsyncIterator[None]:
    """Call `on_progress` a few times a second while the block runs, and once at its end."""

    async def report(timeout: float | None) -> None:
        try:
            async with asyncio.timeout(timeout):
                on_progress(await call_in_thread("converge-progress", tasks.progress))
        except (StoreError, OSError) as error:  # the agents log it too, and wait for the store
            _log.debug("cannot read the progress: %s", error)

    async def repeat() -> None:
        while True:
            await report(None)
            await asyncio.sleep(_PROGRESS_INTERVAL_SEC)

    job = asyncio.create_task(repeat(), name="converge-progress")
    try:
        yield
    finally:
        job.cancel()
        await asyncio.wait({job})
        await report(_LAST_PROGRESS_SEC)


@asynccontextmanager
async def in_thread(make: Callable[[], AbstractContextManager[_T]]) -> AsyncIterator[_T]:
    """Create, enter and exit a blocking context manager, such as a store, in a thread."""
    stack = ExitStack()
    entering = asyncio.ensure_future(call_in_thread("converge-open", lambda: stack.enter_context(make())))
    try:
        yield await asyncio.shield(entering)
    finally:
        await asyncio.wait({entering})
        try:
            async with asyncio.timeout(_CLOSE_TIMEOUT_SEC):
                await call_in_thread("converge-close", stack.close)
        except TimeoutError:  # what is written at the close only saves work at the next start
            _log.warning("closing the store timed out after %g s", _CLOSE_TIMEOUT_SEC)
