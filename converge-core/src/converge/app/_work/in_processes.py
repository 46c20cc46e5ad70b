"""Running synchronous functions in the tool worker processes, which can be killed.

A worker process only knows how to run tools. So one tool, `_Runner`, runs all task functions. It imports each function
once, by its `ToolReference`, and later calls name the function by its number in that process. The hooks of the
function's app are imported with it; `origins` lists the name of each and where its module is found.

A slot (`runtime/_work/slots.py`) may have several short jobs. Their calls go to the process together, and wait there
behind the first. `begin_in` postpones the timeout of a task while its process is being prepared.

The shared processes number one for each CPU that affinity and the cgroup's quota allow. If all stay busy for a second,
each function that is held up gets a spare process, unless `count` in `[run] task_processes` is set.

A process keeps the globals of its modules between tasks, but context variables last for one task. It ends at a stop,
after an interrupted task, after an idle minute, or when it is replaced. Its threads then get 2 seconds to end, unless
the task was interrupted, and its `atexit` handlers are cut off after 5 seconds.
"""

import asyncio
import logging
import sys
from contextlib import suppress
from functools import partial
from io import TextIOWrapper
from itertools import islice
from typing import Any, cast

from attrs import astuple

from converge.app._typed_function import AppFunction, TypedFunction
from converge.app._work.endings import GiveUp, Retry, details_of, reason_of, types_of, with_types
from converge.app._work.hidden_values import may_hide_more
from converge.app._work.hooks import TaskHooks
from converge.core._calls.rejections import as_rejection, is_rejection
from converge.core._user_code import as_exception, call_in_thread, describe, drop_tracebacks
from converge.core.errors import ToolFailed, ToolNotImportable
from converge.core.tools import current_call
from converge.observability._error_copy import ErrorCopy, copy_error, stand_for
from converge.observability._sentry import ScopeCopy, attach_scope, copy_scope, is_sentry_active
from converge.observability.tracing import parse_traceparent
from converge.runtime._processes.frames import MAX_CALLS
from converge.runtime._tools.answers import as_failure
from converge.runtime._tools.limits import ToolLimits
from converge.runtime._tools.reference import ToolReference, _module_origin, can_isolate
from converge.runtime._tools.settings import LOAD_TIMEOUT_SEC
from converge.runtime._work.job import begin_in, call_for
from converge.runtime._work.origins import Origin, origin_of, with_origin
lazy from converge.core.plain import Plain
lazy from converge.core.tools import ToolCall
lazy from converge.runtime._processes.pool import NotStarted, ToolPool, ToolWorker
lazy from converge.runtime._work.slots import Slot
lazy from converge.runtime.context import AgentContext

_MAX_RESULT_BYTES = 2**28
_MORE_THAN_INPUTS = ("session", "digits", "grants", "doubt")  # constraints with which a task is not sent in a batch
_RUNNER = ToolReference("module", __name__, "_runner", is_class=False)
_log = logging.getLogger("converge")
_NO_LIMITS = ToolLimits(memory_mb=None, cpu_sec=None, open_files=None, file_mb=None)


class NotImportable(Exception):
    """The process could not import the function, so it was not called."""


class NotBegun(Exception):
    """The process that was sent a call has ended before it began that call."""


class ProcessBatch:
    """The calls of the later jobs of `slot`, which `worker` was sent together with the first. See `SentCalls`."""

    def __init__(self, pool: ToolPool, worker: ToolWorker, slot: Slot) -> None:
        self._pool = pool
        self._worker = worker
        self._slot = slot

    async def next_result(self, task_id: str) -> Plain:
        """Like `call_in_process`, for the next of the calls. Raises `NotBegun` if it has to be sent again."""
        worker = self._worker
        try:
            return _result_of(await worker.next_result(task_id, _MAX_RESULT_BYTES), worker)
        except ToolFailed as error:
            if isinstance(error, NotStarted):
                raise NotBegun from error
            raise
        finally:
            if not worker.behind:
                self._slot.sent = None
                await self._pool.release(worker)

    def revoke(self) -> int:
        """Take back the calls that the process has not begun, and return how many are left."""
        self._worker.revoke()
        return len(self._worker.behind)

    def close(self) -> None:
        """Give up the calls that are left, if any, by ending their process."""
        self._slot.sent = None
        if self._worker.behind:
            self._pool.abandon(self._worker)


def reference_of(function: object) -> ToolReference | None:
    """Return how a process finds `function`, or None if it cannot, or if this system has no such processes."""
    try:
        return ToolReference.of_function(function) if can_isolate() else None
    except ToolNotImportable:
        return _through_app(function) if isinstance(function, AppFunction) else None


def _through_app(function: AppFunction[Any, Any]) -> ToolReference | None:
    """Return the reference of a function whose global name belongs to the wrapper of another decorator."""
    module = sys.modules.get(function.__module__)
    if module is None or "<locals>" in function.__qualname__:
        return None
    for name, value in vars(module).items():
        if value is function._program:  # its app, in which a process can look the function up by name
            with suppress(ToolNotImportable):
                path = f"{name}._by_name.{function.name.encode().hex()}"  # in hex, as a name may have dots
                return ToolReference(*_module_origin(module.__name__), path, is_class=False)
    return None


async def call_in_process(
    reference: ToolReference,
    inputs: dict[str, Plain],
    call: ToolCall,
    context: AgentContext,
    hooks: TaskHooks,
    slot: Slot | None,
) -> Plain:
    """Call the function in a process and return its result as plain data. Cancellation interrupts, then kills it.

    Importing the module and the start hooks, which may load a model, do not count towards the timeout of the task.
    The process is also sent the calls of the later jobs in its `slot`, as a `ProcessBatch`.

    Raises `NotImportable`, `GiveUp` and `Retry` as the function did, and for any other error, or the death of the
    process, a `ToolFailed` that names it.
    """

    async def call_in(worker: ToolWorker) -> tuple[object, ToolWorker]:
        """Send the call to `worker`, with those behind it, and return the answer and the worker that gave it."""
        number = worker.functions.get(reference)
        if number is None:
            number = await _import(worker, reference, call, context, hooks)
            worker.functions[reference] = number
        send = partial(worker.call, _RUNNER, call, (number, inputs), timeout=None, max_result_bytes=_MAX_RESULT_BYTES)
        if slot is None or len(slot.jobs) == 1:
            return await send(), worker

        more = _calls_behind(slot, number, context)
        if not more:
            return await send(), worker
        slot.sent = ProcessBatch(pool, worker, slot)
        try:
            return await send(more=more), worker
        finally:
            if not worker.behind:
                slot.sent = None

    pool = context.node.tool_pool()
    if cleanups := pool.cleanups(call.task_id):  # the attempt before is still ending, which must not use up the timeout
        begin_in(LOAD_TIMEOUT_SEC, call, context)
        await asyncio.wait(cleanups)
        begin_in(0.0, call, context)
    try:
        return _result_of(*await pool.run(_NO_LIMITS, call_in))
    except NotStarted as error:
        _log.warning("task %s is put back, as no process starts: %s", call.task_id, error)
        raise Retry(1.0) from error


def _calls_behind(slot: Slot, number: int, context: AgentContext) -> list[tuple[ToolCall, object]]:
    """Return the calls of the later jobs in a slot, up to one that needs more than its inputs.

    `number` is that of their function. `digits` has the exact decimals of the inputs. Each job gets the trace
    of its task.
    """
    calls: list[tuple[ToolCall, object]] = []
    first = slot.jobs[0].held
    are_inputs_hidden = context.tasks is not None and bool(context.tasks._terms.hidden.names)
    for job in islice(slot.jobs, 1, MAX_CALLS):
        task = job.held
        if not task.constraints.keys().isdisjoint(_MORE_THAN_INPUTS):
            break
        # The process is told only the hidden values of the first job, as the later ones have not begun.
        if are_inputs_hidden and may_hide_more(task, first):
            break
        if task.traceparent is not None and (span := parse_traceparent(task.traceparent)) is not None:
            job.traceparent = span.traceparent
        call = call_for(job.agent, task, job.traceparent)
        params = (number, task.inputs)
        calls.append((call, params))
    return calls


async def _import(
    worker: ToolWorker, reference: ToolReference, call: ToolCall, context: AgentContext, hooks: TaskHooks
) -> int:
    """Import a function in a process, and return its number there."""
    try:
        origins = [(hook.__qualname__, *_module_origin(hook.__module__)) for hook in hooks.all]
    except ToolNotImportable, KeyError:
        raise NotImportable("a hook of its app is not defined in a file") from None
    params = (astuple(reference), origins), None  # no inputs: see `_Runner.run`
    begin_in(LOAD_TIMEOUT_SEC, call, context)
    answer = await worker.call(_RUNNER, call, params, timeout=None, max_result_bytes=_MAX_RESULT_BYTES, is_import=True)
    try:
        number, sentry_hook = cast("tuple[int, str | None]", _result_of(answer, worker))
        if sentry_hook is not None and not is_sentry_active():
            await _start_sentry(hooks, sentry_hook)
    finally:
        begin_in(0.0, call, context)
    return number


async def _start_sentry(hooks: TaskHooks, sentry_hook: str) -> None:
    """Run the start hooks here too, up to the one that sets up Sentry: it is this process that reports failed tasks.

    Otherwise plain functions leave all hooks to their own processes, as a hook may load a large model.
    """
    try:
        await call_in_thread("converge-start", hooks.start, sentry_hook)
    except Exception as error:  # noqa: BLE001  # the function does not need the hook here
        _log.warning("Sentry gets no failed tasks, as %s", error)


def _result_of(answer: object, worker: ToolWorker) -> Plain:
    """Return the result in an answer of `_Runner.run`, or raise the error that the answer describes."""
    match answer:
        case ["done", result]:
            return cast("Plain", result)
    worker.log.read()  # an answer can overtake the last records
    match answer:
        case ["retry", float(after)]:
            raise Retry(after)
        case ["give up", str(text), list(types), str(cause), str(traceback), for_tracker]:
            gave_up = with_origin(with_types(GiveUp(text), types), Origin(cause, traceback))
            _pass_to_tracker(gave_up, for_tracker)
            raise gave_up
        case ["not importable", str(text)]:
            raise NotImportable(text)
        case ["failed", str(reason), details, list(types), str(cause), str(traceback), rejected_by, for_tracker]:
            failure = with_origin(with_types(ToolFailed(reason), types), Origin(cause, traceback))
            if isinstance(details, str):
                failure.add_note(details)
            if isinstance(rejected_by, str):
                as_rejection(failure, rejected_by)
            _pass_to_tracker(failure, for_tracker)
            raise failure
    raise ToolFailed("its process sent an invalid answer")


def _pass_to_tracker(failure: Exception, for_tracker: object) -> None:
    """Have an error tracker get the exception that the function has raised, with the user and tags that it has set."""
    original, scope = cast("tuple[ErrorCopy, ScopeCopy | None]", for_tracker)
    stand_for(failure, original)
    attach_scope(failure, scope)


class _Runner:
    """The tool that runs in these processes: it calls functions."""

    name = "function"

    def __init__(self) -> None:
        self._functions: list[tuple[TypedFunction, TaskHooks]] = []

    def run(self, params: list[Any]) -> list[Plain]:
        """Import or call a function, and return the reply for `call_in_process`.

        `params` is `[[reference, origins], None]` for an import, and `[number, inputs]` for a call.
        """
        if isinstance(sys.stdout, TextIOWrapper) and not sys.stdout.line_buffering:
            sys.stdout.reconfigure(line_buffering=True)  # what is printed must not be lost when the process is killed
        target, inputs = params
        try:
            if inputs is None:
                reference_fields, origins = target
                return self._import(ToolReference(*reference_fields), origins)
            function, hooks = self._functions[target]
            return ["done", function.to_result(hooks.call(function.call, inputs))]
        except GiveUp as error:
            return _answer_to_give_up(error)
        except Retry as error:
            drop_tracebacks(error)
            return ["retry", float(error.after)]
        except BaseException as raised:  # noqa: BLE001  # reported as the reason for the failure
            return _answer_to_failure(as_failure(raised))

    def _import(self, reference: ToolReference, origins: list[list[Any]]) -> list[Plain]:
        """Import a function and its hooks, run the start hooks, and answer with its number and `sentry_hook`."""
        try:
            found = reference.load()
            typed = getattr(found, "typed", None)  # of a function with @app.task
            function = typed if isinstance(typed, TypedFunction) else TypedFunction(cast("Any", found))
            hooks = _hooks_of(found, origins)
        except BaseException as error:  # noqa: BLE001  # whatever a module raises when it is imported
            return ["not importable", describe(as_exception(error))]
        hooks.start()
        self._functions.append((function, hooks))
        return ["done", [len(self._functions) - 1, hooks.sentry_hook]]


def _answer_to_give_up(error: GiveUp) -> list[Plain]:
    """Return the answer from which `_result_of` raises `GiveUp`, and free the variables of the call."""
    origin = _escape_origin(origin_of(error))
    answer: list[Plain] = ["give up", str(error), [*types_of(error)], *origin, _for_tracker(error)]
    drop_tracebacks(error)
    return answer


def _answer_to_failure(failure: Exception) -> list[Plain]:
    """Return the answer from which `_result_of` raises `ToolFailed`, and free the variables of the call."""
    name = current_call().tool
    answer: list[Plain] = [
        "failed",
        reason_of(failure),
        details_of(failure),
        [*types_of(failure)],
        *_escape_origin(origin_of(failure)),
        name if is_rejection(failure, name) else None,
        _for_tracker(failure),
    ]
    drop_tracebacks(failure)
    return answer


def _for_tracker(error: Exception) -> Plain:
    """Return the part of an answer that `_pass_to_tracker` reads."""
    return cast("Plain", [copy_error(error), copy_scope()])


def _escape_origin(origin: Origin) -> list[str]:
    """Return the cause and the traceback of a failure, with escapes for what UTF-8 cannot encode."""
    return [text.encode(errors="backslashreplace").decode() for text in origin]


def _hooks_of(function: object, origins: list[list[Any]]) -> TaskHooks:
    """Return the hooks of the function's app, after importing the modules of those that it does not have yet."""
    app_hooks = function._hooks if isinstance(function, AppFunction) else None
    hooks = app_hooks or TaskHooks()
    names = [name for name, _, _ in origins]
    for name, origin, module in origins:
        missing = hooks.arrange(names)  # one import may add several hooks
        if name in missing:
            ToolReference(origin, module, name, is_class=False).load()
    if missing := hooks.arrange(names):
        raise ImportError(f"the hook {min(missing)} is not added when its module is imported")
    return hooks


_runner = _Runner()
