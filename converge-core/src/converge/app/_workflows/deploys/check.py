"""Before a deploy: which open workflows would wait for other code? It is the worker's `dry_run`, without a worker.

`check_workflows` yields a verdict for each task, which says what differs if the code does not fit. A task that has no
journal to replay only has its function and its arguments checked.
"""

import asyncio
import dis
import gc
import inspect
import sys
from collections import deque
from concurrent.futures import Executor, Future, ProcessPoolExecutor
from contextlib import ExitStack, closing, redirect_stdout
from functools import cache, partial
from itertools import islice
from multiprocessing import get_context
from types import CodeType, SimpleNamespace
from typing import Any, cast
lazy from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator

from converge.app._functions import FunctionWorker, TaskFunction
from converge.app._schedules.check import unfit_schedules
from converge.app._work.endings import GiveUp
from converge.app._work.worker import Worker, _kind_of
from converge.app._workflows.attempt.journal_writer import needs_replay
from converge.app._workflows.deploys.dry_run import try_code
from converge.app._workflows.deploys.offers import Offers
from converge.app._workflows.identity.call_sites import project_of
from converge.app._workflows.undo.compensations import owed
from converge.application._program import load_target
from converge.application._store_names import NamedStore, named_store
from converge.coordination._journal import JournalLog, read_together
from converge.coordination._tasks.known.ready import Filter
from converge.coordination._user_tenants import find_shared_ids
from converge.coordination.task_manager import TaskManager
from converge.core._lineage import CLEANUP_KIND, WORKFLOW_KIND, can_resume, for_any_code, workflow_kind
from converge.core.identity import Identity
from converge.core.store import versioned
from converge.core.text import did_you_mean
from converge.core.tools import calling
from converge.inspection import Selector, StoreView, TaskSummary
from converge.runtime._work.job import Attempt, call_for
from converge.runtime.errors import ConfigError
lazy from converge.app._client.opened import AppStore
lazy from converge.app._typed_function import TypedFunction
lazy from converge.application._registry import Registered
lazy from converge.coordination._tasks.record import TaskRecord
lazy from converge.core.agent import Agent
lazy from converge.core.plain import Plain

type _Verdicts = list[dict[str, Any]]

_AT_ONCE = 50  # their journals are read together, and their bodies run side by side
_FIRST_PAGES = 32  # a step takes one or two
_MIN_FOR_PROCESSES = 2_000  # open tasks; starting a process takes as long as checking 500
_OPEN = Selector(statuses=["running", "waiting"])


async def check_workflows(
    program: str,
    *,
    store: str | None = None,
    only: Collection[str] = (),
    processes: int = 1,
    on_progress: Callable[[int, int], object] | None = None,
) -> AsyncIterator[dict[str, Any]]:
    """Replay each open workflow against `program`, and yield its `id`, `name`, `title` and `misfit`.

    `misfit` says why the task would wait for other code, and is None if it fits. The code of a workflow outside its
    steps runs; no step does, and the store is only read.

    A workflow is also a misfit if it owes compensations now, calls `restart` by that name in its own body, and has no
    `on_restart`. The check sees neither a `restart` in another function, nor what a workflow will owe later.

    It also yields each other open task whose function in `program` would reject its arguments, and so fail. Such an
    item also has `function`, the name of that function. So has a task for which `program` has no function or agent;
    its `is_gone` is True. A workflow that has not begun counts as such a task. With `only`, they are not looked for.

    After the workflows, it yields each stored schedule whose function is gone or rejects the stored arguments. Such an
    item also has `schedule`, the name of the schedule, and its `id` is not that of a task.

    Last, it yields each user's id that would be refused because the ledger has it under several tenants. Such an item
    also has `user` and `tenants`. With `only`, they are not looked for.

    `program` is a file, a module or a configuration, as for `converge run`, and `store` replaces its store. `only`
    names the functions and agents to check. Thousands of workflows are checked in so many `processes`, each of which
    imports the program. `on_progress` gets how many open tasks were looked at, and their total.

    Raises `ConfigError` for a name that the program does not have, and for a store that no other process can see.

    `converge check --json` prints the items that do not fit as `misfits`, and the number of workflows as `checked`.

    Each `Worker` is built but not started, so its `work` must not depend on `on_start`.
    """
    with closing(_Checker(program, store, only)) as checker, ExitStack() as stack:
        view = StoreView(checker.store)
        total = view.count(_OPEN).total()
        open_tasks = view.select(_OPEN)
        batches = iter(lambda: [*islice(open_tasks, _AT_ONCE)], [])  # until a batch is empty
        if processes > 1 and total >= _MIN_FOR_PROCESSES:
            pool = ProcessPoolExecutor(processes, get_context("spawn"))
            stack.callback(pool.shutdown, cancel_futures=True)
            check = partial(_check_in_process, program, store, tuple(only))
            checked = _in_pool(pool, check, batches, ahead=2 * processes)
        else:
            checked = ((len(batch), await checker.check(batch)) for batch in batches)

        done = 0
        async for count, verdicts in checked:
            for verdict in verdicts:
                yield verdict
            done += count
            if on_progress is not None:
                on_progress(done, max(done, total))
        for verdict in unfit_schedules(view._tasks, checker.sources, only):
            yield verdict
        if not only and not checker.has_global_user_ids:
            for user, tenants in find_shared_ids(versioned(checker.store)).items():
                misfit = f"the ledger has this id under the tenants {', '.join(tenants)}"
                verdict = {"id": user, "name": user, "title": f"user {user}", "misfit": misfit}
                yield verdict | {"user": user, "tenants": tenants}


async def _in_pool(
    pool: Executor, check: Callable[[list[str]], _Verdicts], batches: Iterator[list[TaskSummary]], ahead: int
) -> AsyncIterator[tuple[int, _Verdicts]]:
    """Yield the size and the verdicts of each batch, in order, with up to `ahead` batches in the pool at a time.

    Two processes save a third of the time (benchmarks/durable.py).
    """

    def start(batch: list[TaskSummary]) -> tuple[int, Future[_Verdicts]]:
        return len(batch), pool.submit(check, [task.id for task in batch])

    started = (start(batch) for batch in batches)
    running = deque(islice(started, ahead))
    while running:
        count, verdicts = running.popleft()
        yield count, await asyncio.wrap_future(verdicts)
        running.extend(islice(started, 1))


def _check_in_process(program: str, store: str | None, only: tuple[str, ...], task_ids: list[str]) -> _Verdicts:
    """In a process of the pool, return the verdicts on one batch."""
    with redirect_stdout(sys.stderr):  # what workflows print is no part of a report
        checker = _checker_of_process(program, store, only)
        return asyncio.run(checker.check(StoreView(checker.store).tasks_by_id(task_ids)))


@cache
def _checker_of_process(program: str, store: str | None, only: tuple[str, ...]) -> _Checker:
    """Load the program once for all the batches of this process."""
    gc.set_threshold(50_000)  # journals have no cycles, and looking for some takes a sixth of the time
    return _Checker(program, store, only)


class _Checker:
    """Has the store of a program open for reading, and a worker that never starts for each of its workflows."""

    def __init__(self, program: str, store_name: str | None, only: Collection[str]) -> None:
        config = load_target(program, [named_store(store_name).setting] if store_name else [])
        sources = {name: source for loaded in config.changes_seen for name, source in loaded._registered.items()}
        workflows = {name: source for name, source in sources.items() if source._is_workflow}
        self.sources: dict[str, Registered | None] = {}
        for entry in config.agents:
            self.sources |= dict.fromkeys([entry.name, *entry.capabilities])
        self.sources |= sources
        if unknown := set(only) - self.sources.keys():
            name = min(unknown)
            hint = did_you_mean(name, self.sources)
            raise ConfigError("--only", f"the program has no workflow, function or agent {name!r}.{hint}")
        checked = [workflows[name] for name in only or workflows if name in workflows]
        self._workers = [cast("Worker", source.agent(Identity.generate())) for source in checked]
        self._projects = {worker.id: project_of(worker._own_code()) for worker in self._workers}
        self._only = only
        self.has_global_user_ids = config.run.global_user_ids
        self._offers = Offers(config, sources)
        self._functions = _functions_by_name(source for name, source in sources.items() if name in only or not only)

        self._opened = ExitStack()
        self.store = store = config.given_store or self._opened.enter_context(
            NamedStore.of(config).open(create=False, read_only=True)
        )
        if not getattr(store, "shared", False):
            raise ConfigError(
                program, "its store is in memory, and has no tasks; name that of your workers with --store"
            )
        for source in workflows.values():
            self._lend_store(source._client.app_store)

        # All that a dry run asks of the context of a worker.
        node = SimpleNamespace(caller=lambda _tasks: asyncio.to_thread)
        self._context: Any = SimpleNamespace(tasks=TaskManager(store), node=node, _gate=None, _decisions=None)

    def _lend_store(self, app_store: AppStore) -> None:
        """Until `close`, give an app the store that only reads, so that code outside steps cannot write either."""
        own = {"_store": app_store._store, "tasks_if_open": app_store.tasks_if_open}
        self._opened.callback(vars(app_store).update, own)
        app_store._store = self.store
        app_store.tasks_if_open = None

    def close(self) -> None:
        self._opened.close()

    async def check(self, tasks: list[TaskSummary]) -> _Verdicts:
        """Return a verdict on each of `tasks` that is a workflow, and on each other one that does not fit."""
        found: list[tuple[TaskSummary, Worker | None]] = []
        others: _Verdicts = []
        for task in tasks:
            worker = self._worker_for(task._record)
            is_chosen = not self._only or _name_of(task) in self._only
            if worker or (is_chosen and _is_workflow(task._record)):  # the program may have lost its workflow
                found.append((task, worker))
            elif (verdict := self._verdict_on_other(task)) is not None:
                others.append(verdict)

        logs = [JournalLog(self.store, task._record.journal_id) for task, _ in found]
        read_together(logs, _FIRST_PAGES)
        verdicts = [self._verdict(task, worker, log) for (task, worker), log in zip(found, logs, strict=True)]
        return [*await asyncio.gather(*verdicts), *others]

    def _verdict_on_other(self, task: TaskSummary) -> dict[str, Any] | None:
        """Return a verdict on a task that is no workflow, if its function is gone or would reject its arguments."""
        name = _name_of(task)
        verdict = {"id": task.id, "name": name, "title": task.title, "function": name}
        if (function := self._functions.get(name)) is not None:
            misfit = _why_arguments_misfit(function, task._request())
            return None if misfit is None else verdict | {"misfit": misfit, "is_gone": False}
        if self._only:  # another program on the same store may have it
            return None
        missing = [needed for needed in task._record.required_capabilities if not self._offers.has(needed)]
        if not missing:
            return None
        misfit = f"this program has no function or agent {', '.join(missing)}"
        if unbuilt := self._offers.unbuilt:
            reasons = "; ".join(f"{agent} cannot be built here: {reason}" for agent, reason in unbuilt.items())
            misfit = f"{misfit}, unless it is one that could not be asked ({reasons})"
        return verdict | {"misfit": misfit, "is_gone": True}

    def _worker_for(self, task: TaskRecord) -> Worker | None:
        """Return the first worker of the program that could claim `task` and resume its journal."""
        kind = for_any_code(task.journal_kind)  # which workers can replay it, whatever their code version
        for worker in self._workers:
            names = cast("Agent", worker).capabilities.names()
            is_meant = kind is not None or not set(names).isdisjoint(task.required_capabilities)
            can_claim = is_meant and Filter(capabilities=names).takes(task)
            if can_claim and can_resume(workflow_kind(_kind_of(worker)), kind):
                return worker
        return None

    async def _verdict(self, task: TaskSummary, worker: Worker | None, log: JournalLog) -> dict[str, Any]:
        name = _name_of(task)
        mismatch = (
            f"this program has no workflow {name}" if worker is None else await self._find_mismatch(task, worker, log)
        )
        return {"id": task.id, "name": name, "title": task.title, "misfit": mismatch}

    async def _find_mismatch(self, task: TaskSummary, worker: Worker, log: JournalLog) -> str | None:
        """Do the dry run, and return why the code of `worker` does not fit `task`, or None if it does."""
        record = task._request()
        is_replayed = True
        if (ended_id := record.constraints.get("cleans_up")) is not None:  # a cleanup may only run compensations
            ended = self._context.tasks._tasks.read(ended_id)
            is_replayed = needs_replay(log, str(ended_id), ended and ended[0])
        elif not log.calls and isinstance(worker, FunctionWorker):  # a dry run would have nothing to compare
            if misfit := _why_arguments_misfit(worker._function, record, log.restarted.get("inputs")):
                return misfit
            is_replayed = False  # the compensations that a restart has carried still have to fit
        attempt = Attempt(worker, self._context, record, cast("Any", None))
        with calling(call_for(worker, record, None)):
            mismatch, _ = await try_code(attempt, log, self._projects[worker.id], worker.work if is_replayed else None)
        if mismatch is not None:
            return str(mismatch)
        return None if ended_id is not None else _why_held_at_restart(worker, log)


def _why_held_at_restart(worker: Worker, log: JournalLog) -> str | None:
    """Return why the workflow would be held at its next `restart`, which lies beyond the end of a dry run."""
    if worker.on_restart is not None:
        return None
    names = ", ".join(dict.fromkeys(compensation.name for compensation in owed(log)))
    code = getattr(inspect.unwrap(worker._own_code()), "__code__", None)
    if not names or code is None or not _names_restart(code):
        return None
    return f'it would be held at restart(), as it owes compensations: {names}; set on_restart to "commit" or "carry"'


def _names_restart(code: CodeType) -> bool:
    """Return whether `code`, or a function inside it, uses the name `restart`. `server.restart` does not count."""
    for instruction in dis.get_instructions(code):
        if instruction.argval == "restart" and instruction.opname in ("LOAD_GLOBAL", "LOAD_DEREF", "IMPORT_FROM"):
            return True
    return any(_names_restart(inner) for inner in code.co_consts if isinstance(inner, CodeType))


def _functions_by_name(sources: Iterable[Registered]) -> dict[str, TypedFunction]:
    """Return the task functions among `sources` that are for no guest and are no workflows, by name."""
    functions = [source._task_function() for source in sources]
    return {
        function.name: function.typed
        for function in functions
        if isinstance(function, TaskFunction) and not function._is_workflow and function.by is None
    }


def _why_arguments_misfit(
    function: TypedFunction, task: TaskRecord, restart_inputs: dict[str, Plain] | None = None
) -> str | None:
    """Return why `function` would reject the arguments of `task`, or else those of its latest restart."""
    try:
        if restart_inputs is not None:
            inputs = restart_inputs
        elif "digits" in task.constraints:
            inputs = function.inputs_with_digits(task.to_task())
        else:
            inputs = task.own_inputs()
        function.check_inputs(inputs)
    except GiveUp as error:
        return str(error)
    return None


def _name_of(task: TaskSummary) -> str:
    return ",".join(task._record.required_capabilities)


def _is_workflow(task: TaskRecord) -> bool:
    """Return whether a workflow has begun the journal of `task`, which may be the cleanup of another task."""
    return (task.journal_kind or "").removeprefix(CLEANUP_KIND).startswith(WORKFLOW_KIND)
