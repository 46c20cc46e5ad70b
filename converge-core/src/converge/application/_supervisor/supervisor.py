"""The processes of a run: started, watched, restarted, and stopped together."""

import asyncio
import logging
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, nullcontext, suppress
from functools import partial
from typing import Any

from attrs import define, field

from converge.application._health import Report, _asked_path
from converge.application._keys import members, run_lock
from converge.application._plugins import ConfiguredPlugins
from converge.application._program_config import ProgramAgent
from converge.application._supervisor.child import (
    EXIT_CONFIG,
    EXIT_NEWER_FORMAT,
    EXIT_NOT_STARTED,
    OPTIONS_VARIABLE,
    STACK_SIGNAL,
    ChildOptions,
)
from converge.application._supervisor.reports import ReportClient, merge_reports
from converge.application._supervisor.restarts import counting_deaths
from converge.application._supervisor.runs import LeaseThread
from converge.application.application import Application, OnProgress, check, in_thread, reporting
from converge.application.config import Config
from converge.coordination.task_manager import TaskManager
from converge.core._user_code import backoff, call_in_thread
from converge.observability.metrics import MetricsCollector
from converge.runtime._deaths import Deaths, earlier_deaths
from converge.runtime._signals import signal_grace
from converge.runtime._work.watch import place_in, watch_loop
from converge.runtime.errors import ConfigError, ProcessFailed
lazy from converge.application._http.service import serve_health
lazy from converge.core.store import Store

OnOutput = Callable[[str, bool], None]
"""Called with each line that a child process prints, and whether it was to its standard error."""

_STOP_TIMEOUT_SEC = 15.0  # after the grace period
_MAX_STARTS = 3  # of a process that has never started
_MAX_PAUSE_SEC = 10.0  # before a restart
_BACKOFF_RESET_SEC = 60.0  # uptime after which the backoff resets
_HANGING_CHECKS = 120  # missed checks before a restart: long after others have taken over its agents' tasks
_STACK_TIMEOUT_SEC = 0.5
_DRAIN_OUTPUT_SEC = 0.5  # for output that is not read yet when a process has ended
_MAX_LINE_BYTES = 1024 * 1024
_MAX_LAST_LINE = 300
CHECK_INTERVAL_SEC = 5.0
BLOCKED_CHECKS = 2  # missed ones until a warning; they are counted, as time also passes on a suspended machine
_log = logging.getLogger(__name__)


async def run(
    config: Config,
    *,
    target: str | None = None,
    settings: Sequence[str] = (),
    on_progress: OnProgress | None = None,
    on_output: OnOutput | None = None,
    on_listening: Callable[[str], None] | None = None,
    on_start: Callable[[], None] | None = None,
    stop: asyncio.Event | None = None,
    debug: bool = False,
) -> bool:
    """Run `config` until the agents named by `until` have ended on any host (True) or `stop` is set (False).

    With `[run] processes = 1` the agents run in this process. With more they run in child processes, which are new
    interpreters (never forks) and end with this one, however it ends. A child that dies is started again, after growing
    pauses; only one that cannot start at all ends the run. `config` was loaded from `target` with `settings`.
    `on_output` gets the lines that children print, `on_listening` the URL of `/health`. `on_start` is called when no
    other run has these agents, before they start.

    Raises `ConfigError` and `PluginError` for an invalid configuration, `AlreadyRunning` when another run has these
    agents, `AgentFailed` or `ProcessFailed` when agents cannot run.
    """
    check(config)
    plugins = ConfiguredPlugins(config)
    stop = asyncio.Event() if stop is None else stop
    on_listening = _log_url if on_listening is None else on_listening

    def grace_sec() -> float:
        return signal_grace(config.run.grace_sec) if stop.is_set() else 0.0  # else its job or its lease has ended

    async def run_agents(lock: int, stop: asyncio.Event) -> bool:
        if on_start is not None:
            on_start()
        if config.run.processes == 1:
            application = Application(
                config, watch=lambda monitor: _serve_http(config, monitor.report, on_listening, monitor.store)
            )
            application._grace_sec = grace_sec
            application._plugins = plugins  # they have the store of the lease, in case the server is full
            with watch_loop() as application._loop_watch, counting_deaths(config.state) as deaths:
                earlier_deaths.set(deaths)
                return await application.run(on_progress, stop)
        members(config)  # creates the keys, so that the children only read them
        async with AsyncExitStack() as stack:
            store = None
            if on_progress is not None or config.http.token is not None:
                store = await stack.enter_async_context(in_thread(plugins.open_store))
            if on_progress is not None:
                await stack.enter_async_context(reporting(TaskManager(store), on_progress))
            options = partial(
                ChildOptions,
                config=target or str(config.file),
                settings=list(settings),
                lock=lock,
                debug=debug,
            )
            processes = [_SupervisedProcess(number, on_output or _print_line) for number in range(config.run.processes)]
            supervisor = _Supervisor(config, options, processes, grace_sec)
            await stack.enter_async_context(_serve_http(config, supervisor.report, on_listening, store))
            return await supervisor.run(stop)

    with run_lock(config.state) as lock, ExitStack() as own_locks:
        if not plugins.store_is("shared"):
            return await run_agents(lock, stop)
        for agent in config.agents:
            if isinstance(agent, ProgramAgent) and agent.home is not None:
                own_locks.enter_context(run_lock(agent.lock_folder))
        return await _while_leased(LeaseThread(plugins.open_store, config, lock), partial(run_agents, lock), stop)


def _serve_http(
    config: Config,
    get_report: Callable[[], Awaitable[Report]],
    on_listening: Callable[[str], None],
    store: Store | None,
) -> AbstractAsyncContextManager[None]:
    if not config.http._is_used:
        return nullcontext()

    return serve_health(config, get_report, on_listening, store)


async def _while_leased(
    lease: LeaseThread, run_agents: Callable[[asyncio.Event], Awaitable[bool]], stop: asyncio.Event
) -> bool:
    """Run the agents once `lease` is acquired, until it ends or `stop` is set. Return whether the job finished."""
    acquired = asyncio.wrap_future(lease.acquired)
    ended = asyncio.wrap_future(lease.ended)
    stopped = asyncio.create_task(stop.wait())
    either = asyncio.Event()
    finished = False
    ended.add_done_callback(lambda _: either.set())
    stopped.add_done_callback(lambda _: either.set())
    try:
        events: set[asyncio.Future[Any]] = {acquired, ended, stopped}
        await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
        finished = not either.is_set() and await run_agents(either)
        if ended.done():
            ended.result()
        return finished or ended.done()
    finally:
        stopped.cancel()
        await call_in_thread("converge-close", lease.release, finished=finished)


def _log_url(url: str) -> None:
    _log.info("/health, /ready and /metrics at %s", url)


def _print_line(line: str, is_error: bool) -> None:
    print(line, file=sys.stderr if is_error else sys.stdout, flush=True)  # output of the agents


@define(eq=False)
class _Supervisor:
    """Runs the processes. `options` builds each one's options from its number and descriptors."""

    _config: Config
    _options: Callable[..., ChildOptions]
    _processes: list[_SupervisedProcess]
    _grace_sec: Callable[[], float]
    _metrics: MetricsCollector = field(factory=MetricsCollector)
    _stopping: asyncio.Event = field(factory=asyncio.Event)

    async def report(self) -> Report:
        """Return the report of the run."""
        self._metrics.gauge("converge_processes", sum(process.child is not None for process in self._processes))
        expected = [process for process in self._processes if not process.is_done]
        answers = await asyncio.gather(*(process.report() for process in expected))
        numbers = [process.number for process in expected]
        return merge_reports(dict(zip(numbers, answers, strict=True)), self._metrics.collect())

    async def run(self, stop: asyncio.Event) -> bool:
        """Like `run` of this module."""
        stopped: asyncio.Task[object] = asyncio.create_task(stop.wait())
        running: dict[asyncio.Task[object], int] = {
            asyncio.create_task(self._keep_running(process)): process.number for process in self._processes
        }
        until = self._processes_to_wait_for()
        try:
            while True:
                done, _ = await asyncio.wait({*running, stopped}, return_when=asyncio.FIRST_COMPLETED)
                if stopped in done:
                    return False
                for task in done:
                    until.discard(running.pop(task))
                    task.result()
                if not until or not running:
                    return True
        finally:
            self._stopping.set()
            stopped.cancel()
            if not (grace_sec := self._grace_sec()):
                for process in self._processes:
                    process.cancel_grace()
            await _stop([process.child for process in self._processes if process.child is not None], grace_sec)
            await asyncio.wait({stopped, *running})
            for process in self._processes:
                await process.close()

    def _processes_to_wait_for(self) -> set[int]:
        """Return the processes of the agents that `until` names, or all: each exits once these agents have ended."""
        names = [agent.name for agent in self._config.agents for _ in range(agent.count)]
        until = self._config.run.until
        count = self._config.run.processes
        return {n % count for n, name in enumerate(names) if name == until or until not in names}

    async def _keep_running(self, process: _SupervisedProcess) -> None:
        """Run one process until it ends by itself, and start it again when it dies.

        Only a process that cannot start ends the run. A later crash may be due to one bad task, which should not keep
        the others from being done.
        """
        now = asyncio.get_running_loop().time
        failures = 0
        deaths = Deaths()
        while not self._stopping.is_set():
            began = now()
            options = partial(self._options, died_at=deaths.times, last_signal=deaths.last_signal)
            code = await process.run(options, self._stopping)
            if code == 0 or self._stopping.is_set():
                process.is_done = True
                return
            if code == EXIT_CONFIG and not process.has_started:
                raise ConfigError(self._config.file.name, f"process {process.number} cannot run it; its error is above")
            if code == EXIT_NEWER_FORMAT:
                raise ProcessFailed(process.ended(code, "and cannot start again"))
            failures = 1 if now() - began > _BACKOFF_RESET_SEC else failures + 1
            if not process.has_started and failures >= _MAX_STARTS:
                raise ProcessFailed(process.ended(code, f"before its agents had started, {failures} times in a row"))
            deaths = deaths.plus_one(_signal_name(-code) if code < 0 else f"exit code {code}")
            pause = backoff(failures, _MAX_PAUSE_SEC)
            _log.warning("%s", process.ended(code, f"and starts again in {pause:.1f} s"))
            self._metrics.inc("converge_process_restarts_total")
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._stopping.wait()


@define(eq=False)
class _SupervisedProcess:
    """One process of the run, across restarts. `on_output` gets what it prints."""

    number: int
    _on_output: OnOutput
    child: asyncio.subprocess.Process | None = None
    """The running child process, if any."""
    has_started: bool = False
    """Whether its agents have started at least once."""
    is_done: bool = False
    """Whether it has exited normally."""
    _state: str = ""  # what `/health` says while there is no report
    _last_line: str = ""  # of the current child's standard error
    _client: ReportClient | None = None
    _lifeline: socket.socket | None = None
    _outputs: set[asyncio.Task[None]] = field(factory=set)

    async def report(self) -> Report | str:
        """Return its report, or why there is none."""
        if self._client is not None:
            with suppress(TimeoutError, EOFError, OSError, ValueError):
                return await self._client.ask()
        return self._state

    def cancel_grace(self) -> None:
        """Tell the child not to wait for its tasks when it stops."""
        if self._lifeline is not None:
            with suppress(OSError):  # it has ended
                self._lifeline.send(b"\n")

    def ended(self, code: int, what: str) -> str:
        """Record the exit and what happens next, and return that as a sentence."""
        how = f"signal {_signal_name(-code)}" if code < 0 else f"exit code {code}"
        last = f"; its last line was: {self._last_line}" if self._last_line else ""
        self._state = f"ended with {how} {what}{last}"
        return f"process {self.number} {self._state}"

    async def run(self, options: Callable[..., ChildOptions], stopping: asyncio.Event) -> int:
        """Run it until it ends; returns its exit code."""
        self._state = "is starting"
        self._last_line = ""
        client = ReportClient()
        (lifeline, child_lifeline) = socket.socketpair()
        lifeline.setblocking(False)
        try:
            with child_lifeline, client.child_socket as reports:  # open here, they would outlive the child
                child = await self._start(
                    partial(options, process=self.number, reports=reports.fileno(), lifeline=child_lifeline.fileno())
                )
            self.child = child
            self._client = client
            self._lifeline = lifeline
            if stopping.is_set():  # since this process was being started
                await _stop([child])
            return await self._wait(child, lifeline)
        except OSError as error:  # the system has no memory or descriptors for another process
            self._last_line = str(error)
            return EXIT_NOT_STARTED
        finally:
            self.child = self._client = self._lifeline = None
            client.close()
            lifeline.close()

    async def close(self) -> None:
        """Stop reading the output of subprocesses that its agents left behind."""
        for output in self._outputs:
            output.cancel()
        if self._outputs:
            await asyncio.wait(self._outputs)

    async def _start(self, make_options: Callable[..., ChildOptions]) -> asyncio.subprocess.Process:
        # With pipes of its own, asyncio would wait until everybody who has inherited them has ended, too.
        pipes = [os.pipe(), os.pipe()]
        options = make_options(output_readers=[read for read, _ in pipes])
        for is_error, (read, _) in enumerate(pipes):
            output = asyncio.create_task(self._forward(read, bool(is_error)))
            self._outputs.add(output)
            output.add_done_callback(self._outputs.discard)
        try:
            return await asyncio.create_subprocess_exec(
                sys.executable,
                *("-u", "-m", "converge.application._supervisor.start_child"),
                env={**os.environ, OPTIONS_VARIABLE: options.to_json()},
                stdin=asyncio.subprocess.DEVNULL,
                stdout=pipes[0][1],
                stderr=pipes[1][1],
                pass_fds=(options.lock, options.reports, options.lifeline, *options.output_readers),
            )
        finally:
            for _, written in pipes:
                os.close(written)

    async def _forward(self, descriptor: int, is_error: bool) -> None:
        reader = asyncio.StreamReader(limit=_MAX_LINE_BYTES)
        transport, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(descriptor, "rb", buffering=0)
        )
        has_warned = False
        try:
            while True:
                try:
                    line = await reader.readline()
                except ValueError:
                    line = b"(a line of more than 1 MiB is left out)"
                if not line:
                    return
                text = line.decode(errors="replace").rstrip("\n")
                if is_error and text.strip():
                    self._last_line = text.strip()[:_MAX_LAST_LINE]
                try:
                    self._on_output(text, is_error)
                except (OSError, ValueError) as error:  # keep reading, or the process would block on a full pipe
                    if not has_warned:
                        _log.warning("dropping output of process %d: %s", self.number, error)
                    has_warned = True
        finally:
            transport.close()

    async def _wait(self, child: asyncio.subprocess.Process, lifeline: socket.socket) -> int:
        """Wait for the child to exit, and return its exit code."""
        starting = asyncio.create_task(_has_begun(lifeline))
        watching = asyncio.create_task(self._watch(child, starting, lifeline))
        code = await child.wait()
        watching.cancel()
        await asyncio.wait({starting, watching, *self._outputs}, timeout=_DRAIN_OUTPUT_SEC)
        if starting.done() and starting.result() and code != EXIT_NOT_STARTED:
            self.has_started = True
        starting.cancel()
        return code

    async def _watch(
        self, child: asyncio.subprocess.Process, starting: asyncio.Task[bool], lifeline: socket.socket
    ) -> None:
        """Ping the process periodically, and kill it if it is unresponsive for too long."""
        if not await asyncio.shield(starting):
            return
        self._state = "does not answer"
        # For this asyncio task only. By default each ping would read the store's figures (benchmarks/cluster.py).
        _asked_path.set("/health")
        checks = 0
        while checks < _HANGING_CHECKS:
            await asyncio.sleep(CHECK_INTERVAL_SEC)
            if isinstance(await self.report(), Report):
                if checks >= BLOCKED_CHECKS:
                    _log.warning("process %d answers again", self.number)
                self._state = "does not answer"
                checks = 0
                continue
            checks += 1
            if checks == BLOCKED_CHECKS:
                _log.warning("process %d %s", self.number, await self._describe_block(child, lifeline, checks))
        problem = (await self._describe_block(child, lifeline, checks)).partition("\n")[0]
        _log.error(
            "process %d %s; killing it. An agent that works for so long needs `blocking = True`", self.number, problem
        )
        _send_signal(child, signal.SIGKILL)

    async def _describe_block(self, child: asyncio.subprocess.Process, lifeline: socket.socket, checks: int) -> str:
        """Record where the process is blocked. Return a summary line, followed by the stack."""
        stack = await _request_stack(child, lifeline)
        self._state = f"has not answered for {checks * CHECK_INTERVAL_SEC:.0f} s{place_in(stack)}"
        return f"{self._state}\n{stack}"


def _signal_name(number: int) -> str:
    names = {known.value: known.name for known in signal.Signals}
    return names.get(number, str(number))


async def _has_begun(lifeline: socket.socket) -> bool:
    """Return True once the process starts its agents, or False if it exits first."""
    try:
        return await asyncio.get_running_loop().sock_recv(lifeline, 1) != b""
    except ConnectionError:
        return False


async def _request_stack(child: asyncio.subprocess.Process, lifeline: socket.socket) -> str:
    """Return the stack of the main thread of `child`, latest call first; empty if it does not respond."""
    stack = b""
    with suppress(TimeoutError, OSError):
        child.send_signal(STACK_SIGNAL)
        part = b"it comes in parts"
        while part:
            async with asyncio.timeout(_STACK_TIMEOUT_SEC):
                part = await asyncio.get_running_loop().sock_recv(lifeline, 65_536)
            stack += part
    return stack.decode(errors="replace").strip()


async def _stop(children: Sequence[asyncio.subprocess.Process], grace_sec: float = 0.0) -> None:
    """Send SIGTERM to all, and SIGKILL to those that do not end in time."""
    for child in children:
        _send_signal(child, signal.SIGTERM)
    if not children:
        return
    timeout = grace_sec + _STOP_TIMEOUT_SEC
    _, late = await asyncio.wait({asyncio.create_task(child.wait()) for child in children}, timeout=timeout)
    for child in children:
        if late and child.returncode is None:
            _log.error("process %d did not stop within %s s; killing it", child.pid, timeout)
            _send_signal(child, signal.SIGKILL)
            await child.wait()


def _send_signal(child: asyncio.subprocess.Process, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):  # it has exited, and its last output is still being read
        child.send_signal(number)
