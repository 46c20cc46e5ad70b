"""`converge submit`, `tasks`, `retry` and `cancel`: tasks from a shell."""

from __future__ import annotations

import json
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast

import click

from converge.application._store_names import named_store
from converge.cli._output import console, print_json, printable, readable_json
from converge.coordination._tasks.record import DEFAULT_MAX_ATTEMPTS
from converge.coordination.task_manager import TaskManager
from converge.core._did_you_mean import did_you_mean
from converge.core._task_text import call_text, shorten_ids
from converge.core.plain import from_json, to_json
from converge.core.task import Task, TaskState

if TYPE_CHECKING:
    from collections.abc import Iterator

    from converge.coordination.task_manager import TaskEvent
    from converge.core.plain import Plain
    from converge.core.store import Store
    from converge.network.nodes import NodeRecord

__all__ = ["cancel", "retry", "submit", "tasks"]

_EXIT_TIMED_OUT: Final = 124  # as of timeout(1)
_EXIT_INTERRUPTED: Final = 130
_CONFIG: Final = "converge.toml"
_STARTING_SEC: Final = 5.0
_LOOK_INTERVAL_SEC: Final = 0.1
_MAX_CALL: Final = 30
_MAX_SCHEDULES: Final = 5
_COLOURS: Final = {"completed": "green", "failed": "red", "cancelled": "yellow", "assigned": "cyan"}
_OF_FUNCTIONS: Final = ("max_retries", "max_attempts", "retry_backoff_sec", "timeout_sec", "claim_ttl_sec")
_STATES: Final = [state.value for state in TaskState if state is not TaskState.RUNNING]


def _seconds(context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    try:
        return None if text is None else float(text)
    except ValueError:
        raise click.BadParameter(f"it takes seconds, not {text!r}; write a bare --wait at the end") from None


_store = click.option(
    "--store",
    envvar="CONVERGE_STORE",
    help="Where the tasks are, such as sqlite:converge.db.  [env: CONVERGE_STORE; default: that of ./converge.toml]",
)


@click.command()
@click.argument("name")
@click.argument("inputs", metavar="[INPUTS]", nargs=-1)
@click.option(
    "--wait", metavar="[SECONDS]", is_flag=False, flag_value="inf", callback=_seconds, help="Print the result."
)
@click.option("--pool", help="Only for agents in this pool.")
@click.option("--priority", type=int, default=0, help="Tasks with a higher one are taken first.  [default: 0]")
@click.option("--retries", type=int, help="How often it is tried again when it fails.  [default: the function's own]")
@click.option(
    "--timeout", type=float, metavar="SECONDS", help="How long one attempt may take.  [default: the function's own]"
)
@click.option("--id", "task_id", help="Its id.  [default: a new one]")
@click.option("--key", help="Submit it only once, however often this is called with this key.")
@_store
def submit(
    name: str,
    inputs: tuple[str, ...],
    wait: float | None,
    pool: str | None,
    priority: int,
    retries: int | None,
    timeout: float | None,
    task_id: str | None,
    key: str | None,
    store: str | None,
) -> None:
    """Submit a task for the function, or the capability, NAME, and print its id.

    INPUTS is a JSON object, such as '{"a": 1, "b": 2}', or - to read it from standard input.

    With --wait, the result is printed as JSON instead. The exit code is 1 when the task fails, and 124 when SECONDS are
    over; the task stays then, and also after Ctrl-C.
    """
    constraints: dict[str, Plain] = {}
    if retries is not None:
        constraints |= {"max_retries": retries, "max_attempts": retries + DEFAULT_MAX_ATTEMPTS}
    if timeout is not None:
        constraints["timeout_sec"] = timeout
    given = _inputs(name, inputs)
    with _opened(store, create=True) as opened:
        manager = TaskManager(opened)
        _wait_for_agents(opened, name, min(wait or 0.0, _STARTING_SEC))
        try:
            task = Task(
                cast("str", task_id),  # None draws one
                name,
                given,
                pool_id=pool,
                required_capabilities=[name],
                priority=priority,
                idempotency_key=key,
            )
            submitted = manager.get_task(task.id)  # perhaps before the function got other options
            of_function = _constraints_of(opened, name) if submitted is None else submitted.constraints
            task.constraints = {**of_function, **constraints}
            manager.submit(task)
        except (TypeError, ValueError) as error:
            raise click.ClickException(str(error)) from error
        try:
            if wait is None:
                click.echo(task.id)
            else:
                _print_result(manager, task.id, wait)
        except KeyboardInterrupt:
            _end(_EXIT_INTERRUPTED, f"interrupted; {_stays(task.id)}")


@click.command()
@click.argument("task_id", metavar="[ID]", required=False)
@click.option("--state", type=click.Choice(_STATES), help="Only tasks in this state.")
@click.option("--limit", type=click.IntRange(min=1), default=20, show_default=True, help="How many to show.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON for scripts.")
@_store
def tasks(task_id: str | None, state: str | None, limit: int, as_json: bool, store: str | None) -> None:
    """Show the tasks that changed last, or all about the one with this ID.

    An ID may be shortened, here and in the other commands, as long as only one task begins with it.
    """
    with _opened(store) as opened:
        manager = TaskManager(opened)
        if task_id is not None:
            found = manager.get_task(_full_id(manager, task_id))
            assert found is not None  # its id was found
            click.echo(readable_json(_plain(found, manager.history(found.id))))
            return
        listed = manager.list_tasks(None if state is None else TaskState(state), limit=limit)
        histories = [manager.history(task.id) for task in listed]
        if as_json:
            print_json([to_json(_plain(*each)) for each in zip(listed, histories, strict=True)])
            return
        if listed:
            _print_table(listed, histories, _agent_names(opened, listed))
        else:
            click.echo("no tasks" if state is None else f"no {state} tasks", err=True)
        if schedules := _schedules(opened):
            click.echo(f"next: {schedules}")


@click.command()
@click.argument("task_ids", metavar="ID...", nargs=-1, required=True)
@_store
def retry(task_ids: tuple[str, ...], store: str | None) -> None:
    """Submit failed or cancelled tasks again, and print the ids of the new ones."""
    with _opened(store) as opened:
        manager = TaskManager(opened)
        for task_id in task_ids:
            click.echo(manager.requeue(_full_id(manager, task_id)))


@click.command()
@click.argument("task_ids", metavar="ID...", nargs=-1, required=True)
@click.option("--reason", metavar="TEXT", help="The reason, for the record.")
@_store
def cancel(task_ids: tuple[str, ...], reason: str | None, store: str | None) -> None:
    """Cancel tasks. The agents that work on them are told to stop.

    The exit code is 1 when one of them has ended already.
    """
    with _opened(store) as opened:
        manager = TaskManager(opened)
        late = False
        for task_id in (_full_id(manager, each) for each in task_ids):
            if not manager.cancel_task(task_id, reason):
                late = True
                ended = manager.get_task(task_id)
                state = "gone" if ended is None else ended.state.value
                click.echo(f"Error: task {printable(task_id)} is {state} already", err=True)
    if late:
        raise SystemExit(1)


@contextmanager
def _opened(name: str | None, *, create: bool = False) -> Iterator[Store]:
    if not name and not Path(_CONFIG).exists():
        raise click.UsageError(
            "Which store? Name the one that your workers use, for instance with\n"
            "  export CONVERGE_STORE=sqlite:converge.db\n"
            "and start them there: converge run hello.py"
        )
    named = named_store(name or _CONFIG)
    with named.open(create=create) as store:
        if not store.shared:
            raise click.UsageError(
                f"{named.where}: the store {named.table['use']!r} lives in one process, so no other one sees its "
                "tasks. Use one that processes share, such as sqlite:converge.db."
            )
        yield store


def _inputs(name: str, texts: tuple[str, ...]) -> dict[str, Plain]:
    example = f"""write them as one JSON object, with their names: converge submit {name} '{{"a": 2, "b": 3}}'"""
    if len(texts) > 1:
        raise click.UsageError(f"These are {len(texts)} inputs; {example}")
    text = texts[0] if texts else "{}"
    try:
        value = from_json(json.loads(sys.stdin.read() if text == "-" else text))
    except ValueError as error:
        raise click.UsageError(f"The inputs are not JSON ({error}); {example}") from None
    if not isinstance(value, dict):
        raise click.UsageError(f"The inputs are {text:.40}; {example}")
    return value


def _constraints_of(store: Store, capability: str) -> dict[str, Plain]:
    """The constraints that a function's workers publish for its tasks; none while no worker runs."""
    from converge.network.discovery import DiscoveryQuery, DiscoveryService

    agents = DiscoveryService(store).query(DiscoveryQuery(capabilities=[capability]), refresh_from_store=True)
    offered = [each for agent in agents for each in agent.capabilities if each.name == capability]
    published = next((each.constraints for each in offered if each.constraints), {})
    return {name: value for name, value in published.items() if name in _OF_FUNCTIONS}


def _nodes(store: Store) -> list[NodeRecord]:
    from converge.network.nodes import NodeDirectory

    return NodeDirectory(store).nodes()


def _wait_for_agents(store: Store, capability: str, seconds: float) -> None:
    """Give workers that are just starting some time to offer `capability`; warn when there are none then."""
    over_at = time.monotonic() + seconds
    while True:
        offered = {name for node in _nodes(store) for agent in node.agents for name in agent.capabilities}
        if capability in offered:
            return
        if time.monotonic() >= over_at:
            break
        time.sleep(_LOOK_INTERVAL_SEC)
    hint = did_you_mean(capability, offered)
    click.echo(f"Warning: no agent that runs now offers {capability!r}; the task waits for one.{hint}", err=True)


def _print_result(manager: TaskManager, task_id: str, seconds: float) -> None:
    try:
        task = manager.wait(task_id, None if seconds == float("inf") else seconds)
    except TimeoutError:
        _end(_EXIT_TIMED_OUT, f"no result within {seconds:g} s; {_stays(task_id)}")
    if task.state is TaskState.FAILED:
        _end(1, f"the task failed: {task.error}")
    if task.state is TaskState.CANCELLED:
        _end(1, f"the task was {task.error}")
    print_json(to_json(task.result))


def _stays(task_id: str) -> str:
    return f"the task stays; to cancel it: converge cancel {shorten_ids(task_id)}"


def _end(code: int, text: str) -> NoReturn:
    click.echo(f"Error: {printable(text, lines=True)}", err=True)
    raise SystemExit(code)


def _full_id(manager: TaskManager, start: str) -> str:
    """The id of the only task whose id is `start`, or begins with it. Copies of that task, `<id>~2`, do not count.

    A copy may be shortened as `<start of the id>~2`.
    """
    base, tilde, number = start.partition("~")
    if not start:  # an unset shell variable must not match the only task
        raise click.ClickException("the task id is empty; `converge tasks` lists the ids")
    found = [task_id for task_id in manager.find_ids(base) if task_id.endswith(tilde + number)]
    if start in found:
        return start
    if not found:
        raise click.ClickException(f"there is no task {printable(start)}")
    others = [task_id for task_id in found if not task_id.startswith(f"{found[0]}~")]
    if len(others) > 1:
        raise click.ClickException(f"{len(others)} tasks begin with {printable(start)}; write more of the id")
    return found[0]


def _plain(task: Task, history: list[TaskEvent]) -> dict[str, Any]:
    names = ("id", "objective", "inputs", "constraints", "pool_id", "priority", "required_capabilities", "depends_on")
    ended = ("attempt", "assigned_to", "result", "error")
    return {
        **{name: getattr(task, name) for name in names},
        "state": task.state.value,
        **{name: getattr(task, name) for name in ended},
        "history": [event._asdict() for event in history],
    }


def _agent_names(store: Store, tasks: list[Task]) -> dict[str, str]:
    """The names of the agents that run now, and of those that have run in this folder."""
    names = {agent.id: agent.name for node in _nodes(store) for agent in node.agents}
    if {task.assigned_to for task in tasks} - {None, *names}:
        from converge.application._keys import agent_names

        names = agent_names(Path(".converge")) | names
    return names


def _schedules(store: Store) -> str:
    """What is due next, and when, of the functions that are called again and again."""
    now, due = time.time(), list[tuple[float, str]]()
    for key in store.list("schedule:"):
        match store.get(key):
            case {"next": float(at)} if at > now:  # else no worker follows it
                due.append((at, key.removeprefix("schedule:")))
    shown = [f"{name} in {_duration(at - now)}" for at, name in sorted(due)[:_MAX_SCHEDULES]]
    return printable(", ".join(shown)) + (", …" if len(due) > _MAX_SCHEDULES else "")


def _print_table(tasks: list[Task], histories: list[list[TaskEvent]], agents: dict[str, str]) -> None:
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False)
    for column in ("id", "task", "state", "changed", "attempt", "agent", "result"):
        width = _MAX_CALL if column == "task" else None
        table.add_column(column, no_wrap=column != "result", overflow="ellipsis", max_width=width)
    for task, history in zip(tasks, histories, strict=True):
        result = task.error or ("" if task.result is None else json.dumps(to_json(task.result)))
        for agent_id, name in agents.items():
            result = result.replace(agent_id, name)
        cells = (
            shorten_ids(task.id),
            call_text(task.objective, task.inputs, task.required_capabilities),
            task.state.value,
            f"{_duration(time.time() - history[-1].at)} ago" if history else "",
            str(task.attempt or ""),
            agents.get(task.assigned_to or "", shorten_ids(task.assigned_to or "")),
            shorten_ids(result)[:200],
        )
        table.add_row(*(Text(printable(cell), _COLOURS.get(cell, "")) for cell in cells))
    console().print(table)


def _duration(seconds: float) -> str:
    for size, unit in ((86_400, "d"), (3_600, "h"), (60, "min")):
        if seconds >= size:
            return f"{seconds / size:.0f} {unit}"
    return f"{max(seconds, 0):.0f} s"
