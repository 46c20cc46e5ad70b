"""The health of a run: what each process reports, and the `/health`, `/ready` and `/metrics` made of it."""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import time
from collections import Counter
from contextlib import asynccontextmanager, suppress
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from attrs import frozen

from converge.application._private import private
from converge.core._user_code import call_directly, call_in_thread
from converge.observability.errors import AddressError
from converge.observability.metrics import CONTENT_TYPE, Family, MetricsCollector, Sample, format_families
from converge.plugins._options import InvalidOptions, read_secret
from converge.runtime.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping

    from converge.application.config import Config
    from converge.coordination.task_manager import TaskManager
    from converge.core.store import Store
    from converge.network.transport.base import Transport
    from converge.observability._http import Handler, HttpServer, Response, Route
    from converge.runtime._inbox import Inbox
    from converge.runtime.lifecycle import Lifecycle
    from converge.runtime.loop import AgentRuntime
    from converge.runtime.node import Node

__all__ = [
    "MAX_NAMED",
    "REPORT_TIMEOUT_SEC",
    "GetReport",
    "Health",
    "ProcessMonitor",
    "Report",
    "ReportClient",
    "answer_reports",
    "check_http",
    "merge_reports",
    "serve_health",
]

MAX_NAMED: Final = 50
"""The maximum number of agents that a report names as unhealthy or not ready."""

REPORT_TIMEOUT_SEC: Final = 0.8
"""A child process that takes longer to report counts as hanging."""

GetReport: TypeAlias = "Callable[[], Awaitable[Report]]"
"""Returns the report of the whole run."""

_STORE_METRICS = frozenset({"converge_tasks", "converge_task_oldest_pending_seconds"})
"""Store-wide metrics. Every process reports the same values, so a run shows them once."""
_PROGRESS_TIMEOUT_SEC = 0.5
_OLDEST_INTERVAL_SEC = 10.0
_MAX_LINE_BYTES = 4 * 1024 * 1024
_MIN_TOKEN_LENGTH = 16
_STARTED_AT = time.time()
_VERSION = version("converge-core")  # read once: it searches the disk, where an upgrade may change it
_log = logging.getLogger(__name__)


@frozen
class Health:
    """Whether all of `agents` agents are healthy; if not, `problems` names at most `MAX_NAMED` that are not."""

    ok: bool
    agents: int
    problems: tuple[str, ...] = ()


@frozen
class Report:
    """The health and the metrics of a process, or of a whole run."""

    health: Health
    ready: Health
    families: list[Family]

    def to_plain(self) -> dict[str, Any]:
        """Return the report as JSON data."""
        return {
            "health": [self.health.ok, self.health.agents, list(self.health.problems)],
            "ready": [self.ready.ok, self.ready.agents, list(self.ready.problems)],
            "families": self.families,
        }

    @classmethod
    def from_plain(cls, data: Any) -> Report:  # noqa: ANN401  # JSON of our own child
        """Create a report from the output of `to_plain`."""
        health, ready = (Health(ok, agents, tuple(names)) for ok, agents, names in (data["health"], data["ready"]))
        families = [
            Family(name, kind, [(tuple((key, text) for key, text in labels), value) for labels, value in series])
            for name, kind, series in data["families"]
        ]
        return cls(health, ready, families)


class ProcessMonitor:
    """Watches the agents of one process, by name. Metrics are summed over all agents.

    Adds itself to `metrics` as a source; `close` removes it.
    """

    def __init__(
        self,
        metrics: MetricsCollector,
        runtimes: Mapping[str, AgentRuntime],
        transports: list[Transport],
        inboxes: list[Inbox],
        *,
        tasks: TaskManager | None = None,
        node: Node | None = None,
        lifecycle: Lifecycle | None = None,
        parts: Mapping[str, Any] | None = None,
    ) -> None:
        self._metrics, self._runtimes = metrics, runtimes
        self._transports, self._inboxes, self._tasks, self._lifecycle = transports, inboxes, tasks, lifecycle
        self._parts = dict(parts or {})
        self._task_counts: dict[str, int] = {}
        self._oldest_pending: dict[str, float] = {}
        self._look_at = 0.0  # for the oldest pending tasks, by the monotonic clock
        self._node = node
        self._remove = metrics.add_source(self._samples)

    @property
    def store(self) -> Store | None:
        """The store of the tasks that it counts."""
        return None if self._tasks is None else self._tasks.store

    def close(self) -> None:
        """Stop watching."""
        self._remove()

    async def report(self) -> Report:
        """Return the current state. Task counts that the store does not return within 0.5 s are left out."""
        await self._count_tasks()
        healthy = {name: runtime.is_healthy() for name, runtime in self._runtimes.items()}
        ready = {name: runtime.is_ready() for name, runtime in self._runtimes.items()}
        return Report(_health_of(healthy), _health_of(ready), self._metrics.collect())

    async def _count_tasks(self) -> None:
        tasks = self._tasks
        if tasks is None:
            return
        self._task_counts = {}
        on_store = call_directly if self._node is None else self._node.run
        with suppress(TimeoutError):
            async with asyncio.timeout(_PROGRESS_TIMEOUT_SEC):
                pending, held = await on_store(tasks._progress.open)
                self._task_counts = {"pending": pending, "claimed": sum(held.values())}
                if (now := time.monotonic()) >= self._look_at:  # it costs 0.1 s for 100,000 tasks
                    self._look_at = now + _OLDEST_INTERVAL_SEC
                    self._oldest_pending = await on_store(tasks.oldest_pending)

    def _samples(self) -> Iterator[Sample]:
        runtimes = list(self._runtimes.values())
        yield Sample("converge_start_time_seconds", _STARTED_AT, "gauge")
        yield Sample("converge_info", 1, "gauge", (("version", _VERSION),))
        for state, count in Counter(runtime.agent.state.value for runtime in runtimes).items():
            yield Sample("converge_agents", count, "gauge", (("state", state),))
        yield Sample("converge_agents_healthy", sum(runtime.is_healthy() for runtime in runtimes), "gauge")
        yield Sample("converge_agents_ready", sum(runtime.is_ready() for runtime in runtimes), "gauge")
        yield Sample("converge_inbox_messages", sum(map(len, self._inboxes)), "gauge")
        yield Sample("converge_inbox_dropped_total", sum(inbox.dropped for inbox in self._inboxes))
        yield Sample("converge_dead_letter_messages", sum(len(runtime.dead_letters) for runtime in runtimes), "gauge")
        for state, count in self._task_counts.items():
            yield Sample("converge_tasks", count, "gauge", (("state", state),))
        for kind, seconds in self._oldest_pending.items():
            yield Sample("converge_task_oldest_pending_seconds", seconds, "gauge", (("kind", kind),))
        if self._tasks is not None:
            yield from self._tasks.samples()
        events: Counter[str] = Counter()
        for transport in self._transports:
            events.update(transport.counters)
        yield from _event_samples("transport", events)
        for part, counted in self._parts.items():
            yield from _event_samples(part, counted.counters)
        if self._lifecycle is not None:
            for plugin, count in self._lifecycle.failures.items():
                yield Sample("converge_listener_failures_total", count, labels=(("plugin", plugin),))


def _health_of(states: Mapping[str, bool]) -> Health:
    problems = [name for name, is_ok in states.items() if not is_ok]
    return Health(not problems, len(states), tuple(problems[:MAX_NAMED]))


def _event_samples(part: str, counters: Mapping[str, float]) -> Iterator[Sample]:
    for event, count in counters.items():
        yield Sample(f"converge_{part}_events_total", count, labels=(("event", event),))


# ---- Reports of child processes: a line of JSON for each numbered request, over a socket


class ReportClient:
    """Asks one child process for its report. `child_socket` is for the child to inherit."""

    def __init__(self) -> None:
        self._socket, self.child_socket = socket.socketpair()
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._lock = asyncio.Lock()
        self._number = 0

    async def ask(self) -> Report:
        """Return the current report. Raises `TimeoutError` when the process hangs, `EOFError` when it has ended."""
        async with asyncio.timeout(REPORT_TIMEOUT_SEC), self._lock:
            if self._streams is None:
                self._streams = await asyncio.open_connection(sock=self._socket, limit=_MAX_LINE_BYTES)
            reader, writer = self._streams
            self._number += 1
            writer.write(b"%d\n" % self._number)
            while line := await reader.readline():
                number, data = json.loads(line)
                if number == self._number:  # else it belongs to a request that has timed out
                    return Report.from_plain(data)
        raise EOFError("the process has ended")

    def close(self) -> None:
        """Close both sockets."""
        self.child_socket.close()
        if self._streams is None:
            self._socket.close()
        else:
            self._streams[1].close()


async def answer_reports(descriptor: int, monitor: ProcessMonitor) -> None:
    """Answer the requests of the parent on the socket `descriptor`, until the parent closes it."""
    reader, writer = await asyncio.open_connection(sock=socket.socket(fileno=descriptor))
    try:
        while line := await reader.readline():
            report = await monitor.report()
            writer.write(json.dumps([int(line), report.to_plain()]).encode() + b"\n")
            await writer.drain()
    except ConnectionError:
        _log.debug("the parent has closed the connection")
    finally:
        writer.close()


def merge_reports(answers: Mapping[int, Report | str], extra: Iterable[Family] = ()) -> Report:
    """Merge the reports of several processes, keyed by number. A str explains a missing report."""
    reports = {number: answer for number, answer in answers.items() if isinstance(answer, Report)}
    missing = [f"process {number} {answer}" for number, answer in answers.items() if isinstance(answer, str)]
    families: dict[str, Family] = {family.name: family for family in extra}
    for number, report in reports.items():
        for name, kind, series in report.families:
            if name in _STORE_METRICS:
                families.setdefault(name, Family(name, kind, series))
                continue
            known = families.setdefault(name, Family(name, kind, []))
            known.series.extend((tuple(sorted((*labels, ("process", str(number))))), value) for labels, value in series)
    return Report(
        _merged_health([report.health for report in reports.values()], missing),
        _merged_health([report.ready for report in reports.values()], missing),
        [Family(name, kind, sorted(series)) for name, kind, series in sorted(families.values())],
    )


def _merged_health(parts: list[Health], missing: list[str]) -> Health:
    problems = missing + [problem for part in parts for problem in part.problems]
    agents = sum(part.agents for part in parts)
    return Health(not missing and all(part.ok for part in parts), agents, tuple(problems[:MAX_NAMED]))


# ---- HTTP


def check_http(config: Config) -> None:
    """Raise a `ConfigError` when the address or the token in `[http]` cannot be used."""
    _server(config, {}, {})
    _token(config)


@asynccontextmanager
async def serve_health(
    config: Config, get_report: GetReport, on_listening: Callable[[str], None], store: Store | None
) -> AsyncIterator[None]:
    """Serve `/health`, `/ready` and `/metrics` as `[http]` asks for, while the block runs. `on_listening` gets the URL.

    With a token, the task API on `store` is served too. Raises `OSError` when the address cannot be listened on.
    """

    async def health() -> Response:
        return _health_response((await get_report()).health, "healthy")

    async def ready() -> Response:
        return _health_response((await get_report()).ready, "ready")

    async def metrics() -> Response:
        from converge.observability._http import Response  # as in `_server`

        return Response(format_families((await get_report()).families), content_type=CONTENT_TYPE)

    routes: dict[str, Route] = {"/health": health, "/ready": ready, "/metrics": metrics}
    mounts: dict[str, Handler] = {}
    if (token := _token(config)) is not None and store is not None:
        from converge.application._task_api import TaskApi  # most runs have none

        api = await call_in_thread("converge-open", TaskApi, store, token)
        routes["/openapi.json"], mounts["/tasks/"] = api.openapi, api.handle
    server = _server(config, routes, mounts)
    if server is None:
        yield
        return
    async with server:
        with private(*server.descriptors):
            on_listening(server.url)
            yield


def _token(config: Config) -> str | None:
    if config.http.token is None:
        return None
    place = config.place("[http] token")
    if config.http.listen is None:
        raise ConfigError(place, 'the task API needs an address; add listen = "127.0.0.1:9464"')
    try:
        token = read_secret(config.http.token).reveal().strip()
    except InvalidOptions as invalid:
        raise ConfigError(place, invalid.problems[0][1]) from None
    if len(token) < _MIN_TOKEN_LENGTH:
        raise ConfigError(place, f"it needs at least {_MIN_TOKEN_LENGTH} characters; try `openssl rand -hex 32`")
    return token


def _server(config: Config, routes: Mapping[str, Route], mounts: Mapping[str, Handler]) -> HttpServer | None:
    if config.http.listen is None:
        return None
    from converge.observability._http import Address, HttpServer  # most runs serve nothing

    try:
        return HttpServer(routes, Address.parse(config.http.listen), public=config.http.public, mounts=mounts)
    except AddressError as error:
        raise ConfigError(config.place("[http] listen"), str(error)) from None


def _health_response(health: Health, word: str) -> Response:
    from converge.observability._http import Response  # as in `_server`

    body = {word: health.ok, "agents": health.agents, f"not_{word}": list(health.problems)}
    return Response(json.dumps(body) + "\n", 200 if health.ok else 503, "application/json")
