"""The selector of `tasks`, `retry`, `cancel` and `forget`: its options, its warnings, and asking before an action."""

import sys
import time
from contextlib import closing, redirect_stdout, suppress
from functools import wraps
from itertools import islice
from typing import Any, Final, Literal, get_args
lazy from collections.abc import Callable, Iterable, Iterator, Mapping

import click
from attrs import evolve

from converge.cli._options import chosen_store, completer, open_store
from converge.cli._output import EXIT_INTERRUPTED, counted, fail, join_names, printable, table
from converge.cli._tree import cut
from converge.coordination.task_manager import TaskManager
from converge.core.text import did_you_mean, shorten_ids
from converge.inspection import Selector, Status, StoreView, TaskSubmitter
from converge.ops import Operator, Preview
from converge.ops._operator import whole_session, whole_user
from converge.ops._text import parse_time, parse_where
lazy from converge.inspection import TaskSummary
lazy from converge.ops import ActionReport

_PROGRESS_SEC: Final = 2.0
_MAX_CALL: Final = 60
_DONE: Final = {"retry": "Retried", "cancel": "Cancelled", "forget": "Deleted"}
_STATES: Final = (
    *("ready", "held", "limited", "delayed", "asleep", "blocked", "running"),
    *("completed", "failed", "declined", "retried", "cancelled"),
)
_STATUSES: Final = {
    "running": "Tasks that an agent holds.",
    "waiting": "Tasks that nobody holds.",
    "failed": "Tasks that have failed and were not retried.",
    "done": "Tasks that are completed.",
    "cancelled": "Tasks that were cancelled.",
    "retried": "Tasks that were retried.",
    "declined": "Tasks that a check or a user's budget has stopped.",
}


def parsed_by[T](parse: Callable[[Any], T]) -> Callable[[click.Context, click.Parameter, Any], T | None]:
    """Return the callback of an option. A `ValueError` of `parse` becomes a usage error."""

    def callback(context: click.Context, parameter: click.Parameter, given: object) -> T | None:
        try:
            return None if given is None else parse(given)
        except ValueError as error:
            raise click.BadParameter(printable(str(error))) from None

    return callback


def single_value(texts: tuple[str, ...]) -> str | None:
    """Refuse a repeated option, of which click would keep only the last."""
    if len({*texts}) > 1:
        raise ValueError("it is given twice; select one value at a time")
    if texts and not texts[0]:
        raise ValueError("it is empty; is a shell variable not set?")
    return texts[0] if texts else None


def single_time(texts: tuple[str, ...]) -> float | None:
    """Return the Unix time of an option that may be given once."""
    return None if (text := single_value(texts)) is None else parse_time(text)


complete_function = completer(lambda view, _: (row["name"] for row in view.functions()))
where_option = click.option(
    "--where",
    metavar="FIELD=VALUE",
    multiple=True,
    callback=parsed_by(parse_where),
    help="Tasks with this input, such as customer=c42 or order.id=7.",
)
yes_option = click.option("--yes", "-y", is_flag=True, help="Do not ask before acting.")


def selector_options(*statuses: Status) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add the options of a selector, with a flag for each of `statuses`. The command gets them as `selector`."""

    def text(flag: str, metavar: str, description: str, **more: Any) -> Callable[[Any], Any]:
        more.setdefault("callback", parsed_by(single_value))
        return click.option(flag, metavar=metavar, multiple=True, help=description, **more)

    options = [
        text("--name", "FUNCTION", "Tasks of this function.", shell_complete=complete_function),
        where_option,
        text("--cause", "ID", "Tasks that failed in this way; `converge top` lists the causes."),
        text(
            "--since",
            "TIME",
            "Tasks that last changed since then: 2h, 2030-01-31T09:00.",
            callback=parsed_by(single_time),
        ),
        text("--until", "TIME", "Tasks that last changed before then.", callback=parsed_by(single_time)),
        text("--host", "HOST", "Tasks whose latest attempt ran on this host."),
        text("--build", "BUILD", "Tasks whose latest attempt ran in this build."),
        click.option("--pool", help="Tasks of this pool."),
        text("--session", "NAME", "Tasks of this session."),
        text("--user", "ID", "Tasks that work for this user, with their subtasks."),
        *(click.option(f"--{status}", is_flag=True, help=_STATUSES[status]) for status in statuses),
    ]

    def decorate(command: Callable[..., None]) -> Callable[..., None]:
        @wraps(command)
        def with_selector(**given: Any) -> None:
            flags: list[Any] = [name for name in [*given] if name in get_args(Status) and given.pop(name)]
            names = ("name", "where", "cause", "since", "until", "host", "build", "pool", "session", "user")
            fields = {name: given.pop(name) for name in names}
            try:
                selector = Selector(statuses=flags, **fields)
            except ValueError as error:
                raise click.UsageError(printable(str(error))) from None
            command(selector=selector, **given)

        for option in reversed(options):
            with_selector = option(with_selector)
        return with_selector

    return decorate


def has_selector(task_ids: tuple[str, ...], selector: Selector) -> bool:
    """Return whether an action has a selector and not ids. Raises a usage error if it has both or neither."""
    if task_ids and (selector or selector.statuses):
        raise click.UsageError("Give either the ids of tasks or a selector, not both.")
    if not task_ids and not selector:
        raise click.UsageError("Missing argument 'ID...', or a selector such as --name FUNCTION or --since 2h.")
    return not task_ids


def warn_of_scan(scanned: Mapping[str, int], selector: Selector) -> None:
    """Say that tasks are read one by one, and how to avoid that."""
    if scanned:
        name = next(iter(selector.where))
        functions = join_names([each or "no function" for each in scanned])
        text = (
            f"Scanning {counted(sum(scanned.values()), 'task')} of {functions} for {name}. "
            f'To index it for new tasks: @app.task(index=["{name}"])'
        )
        click.echo(printable(text), err=True)


def warn_of_defaults(view: StoreView, selector: Selector) -> None:
    """Say which tasks cannot match, because only their workers know the default of a field."""
    if lacking := view.without_input(selector) if selector.where else None:
        tasks = counted(sum(lacking.values()), "task")
        fields = " or ".join(selector.where)
        text = (
            f"Warning: left out {tasks} of {join_names([*lacking])} without a value for {fields}, whatever its default."
        )
        click.echo(printable(text), err=True)


def _describe_unchecked_tasks(view: StoreView, selector: Selector) -> str | None:
    """Return an error text if open tasks lack a field of `--where`. Its default may be the value that was meant."""
    open_tasks = evolve(selector, statuses=selector.statuses or ["running", "waiting"])
    lacking = view.without_input(open_tasks) if selector.where else {}
    if not lacking:
        return None
    tasks = counted(sum(lacking.values()), "open task")
    return (
        f"left {tasks} of {join_names([*lacking])} without a value for {' or '.join(selector.where)}, whose default "
        "may match; list them with `converge tasks --name FUNCTION`, and cancel by id"
    )


def warn_of_unknown(view: StoreView, selector: Selector) -> None:
    """Warn of each name in `selector` that no running worker has, nor, for functions and inputs, a stored task."""
    for text in _unknown_name_hints(view, selector):
        click.echo(f"Warning: {printable(text)}", err=True)


def _unknown_name_hints(view: StoreView, selector: Selector) -> Iterator[str]:
    nodes = view.nodes()
    functions = {name for node in nodes for agent in node.agents for name in agent.capabilities}
    for row in view.functions():  # a control alone may have given a function its row
        if any(row.get(state) for state in _STATES):
            functions |= {row["name"], *row["name"].split(",")}
    if selector.name is not None and selector.name not in functions:
        yield f"no worker offers {selector.name!r}, and it has no tasks.{did_you_mean(selector.name, functions)}"
    elif selector.where:
        fields = _fields(view, functions if selector.name is None else {selector.name})
        for name in selector.where:
            if fields.isdisjoint({name, name.partition(".")[0], "**"}):
                owner = "no function has an" if selector.name is None else f"{selector.name} has no"
                yield f"{owner} input {name!r}.{did_you_mean(name, fields)}"
    if selector.session is not None and next(view.select(Selector(session=selector.session)), None) is None:
        yield f"no task is in the session {selector.session!r}."
    if selector.user is not None and next(view.select(Selector(user=selector.user)), None) is None:
        yield f"no task works for the user {selector.user!r} in this store."
    if selector.host is not None and selector.host not in (hosts := {node.host for node in nodes}):
        yield f"no worker runs on the host {selector.host!r}.{did_you_mean(selector.host, hosts)}"
    if selector.build is not None and selector.build not in (builds := {node.build or "" for node in nodes}):
        running = f" These run: {join_names(sorted(builds - {''}))}." if builds - {""} else ""
        yield f"no worker runs the build {selector.build!r}.{running}"
    if selector.cause is not None and not any(each["id"].startswith(selector.cause) for each in view.causes()):
        yield f"no failed task has the cause {selector.cause!r}; `converge top` lists the causes."


def _fields(view: StoreView, functions: set[str]) -> set[str]:
    """Return the parameters that workers have published, and the inputs of a few tasks of each function."""
    fields: set[str] = set()
    with closing(TaskManager(view.store)) as manager:
        for name in functions:
            with suppress(LookupError):
                fields.update(TaskSubmitter(manager).parameters(name) or ())
            fields.update(field for task in islice(view.select(Selector(name=name)), 20) for field in task.inputs)
    return fields


def act_on_matches(
    action: Literal["retry", "cancel", "forget"],
    selector: Selector,
    store: str | None,
    *,
    yes: bool,
    **options: Any,
) -> None:
    """Show what an action would do, ask unless `yes`, do it, and print the outcome."""
    done = 0
    shown_at = time.monotonic()

    def show_progress(count: int) -> None:
        nonlocal done, shown_at
        done = count
        if time.monotonic() - shown_at >= _PROGRESS_SEC:
            click.echo(f"{_DONE[action]} {count:,} so far", err=True)
            shown_at = time.monotonic()

    with open_store(chosen_store(store)) as opened:
        operator, view = Operator(opened), StoreView(opened, open_limit=100)
        try:
            warn_of_scan(view.scanned(selector), selector)
            unchecked = _describe_unchecked_tasks(view, selector) if action == "cancel" else None
            if action != "cancel":
                warn_of_defaults(view, selector)
            if not yes and not _is_confirmed(action, selector, operator, view, options):
                if unchecked:
                    fail(unchecked)
                return
            erased_user = whole_user(selector) if action == "forget" else None
            fact_count = len(view.facts_about(erased_user)) if erased_user else 0
            shown_at = time.monotonic()
            outcome: ActionReport = getattr(operator, action)(selector, on_progress=show_progress, **options)
        except ValueError as error:
            raise click.UsageError(printable(str(error))) from None
        except KeyboardInterrupt:
            fail(f"interrupted after at least {counted(done, 'task')}; repeat the command to go on", EXIT_INTERRUPTED)
        if not (outcome.count or outcome.left_count or outcome.histories or fact_count):
            warn_of_unknown(view, selector)
    click.echo(f"{_DONE[action]} {counted(outcome.count, 'task')}.")
    if action == "forget" and whole_user(selector):
        if outcome.histories:
            click.echo("Erased the histories of the user's conversations.")
        if fact_count:
            click.echo(f"Erased {counted(fact_count, 'fact')} about the user.")
        click.echo("The audit trail keeps the user's id, as the target of this action and of earlier ones.", err=True)
    elif outcome.histories:
        click.echo("Erased the history of the conversation.")
    print_left(outcome.left, outcome.left_count)
    if unchecked:
        fail(unchecked)
    is_erasure = whole_session(selector) or whole_user(selector)
    if outcome.left_count and (action != "forget" or is_erasure):
        raise SystemExit(1)


def _is_confirmed(
    action: Literal["retry", "cancel", "forget"],
    selector: Selector,
    operator: Operator,
    view: StoreView,
    options: dict[str, Any],
) -> bool:
    """Print the preview and ask. Returns False if there is nothing to do, and exits if the answer is no."""
    now = options.get("now", False)
    if (options.get("fresh") or options.get("changed")) and "waiting" in selector.statuses and not now:
        found = (
            task for task in view.select(selector) if not task.is_open or view.why(task).code in ("misfit", "held")
        )
        examples = [*islice(found, 3)]
        preview = Preview(len(examples) + sum(1 for _ in found), examples, {})
    else:
        preview = operator.preview(action, selector, now=now)
    if action == "forget" and (session := whole_session(selector)):  # its history outlives its tasks
        tasks = counted(preview.count, "task")
        click.echo(printable(f"This would erase the conversation {session!r}: its history and {tasks}."), err=True)
        return ask_to_go_ahead()
    if action == "forget" and (user := whole_user(selector)):  # as above
        tasks = counted(preview.count, "task")
        what = f"{tasks}, the histories of the user's conversations, and the user's facts, totals and schedules"
        click.echo(printable(f"This would erase the user {user!r}: {what}."), err=True)
        return ask_to_go_ahead()
    if not preview.count and action == "forget":  # to list the open tasks, which it leaves
        return True
    if not preview.count:
        warn_of_unknown(view, selector)
        click.echo(f"{_DONE[action]} 0 tasks.")
        if options.get("same"):
            click.echo("A selector answers no stop; `converge alerts` names the ids to answer by.", err=True)
        return False
    note = {"cancel": ", with their subtasks", "forget": ", with their subtasks and retries"}.get(action, "")
    note = " (of those that wait, only the ones in a backoff)" if now else note
    rows = [
        (shorten_ids(each.id), cut(each.title, _MAX_CALL), view.status(each), view.sentence(each))
        for each in preview.examples
    ]
    click.echo(f"This would {action} {counted(preview.count, 'task')}{note}. For example:", err=True)
    click.echo(table(("id", "task", "state", "why"), rows), err=True)
    if action == "cancel":
        warn_of_undoing(view, view.select(evolve(selector, statuses=selector.statuses or ["running", "waiting"])))
    elif options.get("fresh") and "waiting" in selector.statuses:
        warn_of_undoing(view, _held_among(view, view.select(evolve(selector, statuses=["waiting"]))))
    return ask_to_go_ahead()


def _held_among(view: StoreView, tasks: Iterable[TaskSummary]) -> Iterator[TaskSummary]:
    """Yield the workflows that `retry --fresh` cancels before it starts them over."""
    return (task for task in tasks if view.why(task).code in ("misfit", "held"))


def warn_of_undoing(view: StoreView, tasks: Iterable[TaskSummary]) -> bool:
    """List on standard error the steps that a cancel of `tasks` undoes. Return whether there are any."""
    warning = view.cancel_warning(tasks)
    if warning is not None:
        click.echo(printable(warning, lines=True), err=True)
    return warning is not None


def confirm_undoing(view: StoreView, task_ids: list[str], *, yes: bool, only_held: bool = False) -> None:
    """List the steps that a cancel of these tasks undoes, and ask in a terminal. Exits if the answer is no."""
    tasks = view.tasks_by_id(task_ids)
    has_terminal = sys.stdin is not None and sys.stdin.isatty()
    if warn_of_undoing(view, _held_among(view, tasks) if only_held else tasks) and has_terminal and not yes:
        ask_to_go_ahead()


def ask_to_go_ahead(question: str = "Go ahead?") -> bool:
    """Ask on standard error, and return True. Exits if the answer is no, or if there is no terminal."""
    if sys.stdin is None or not sys.stdin.isatty():
        fail("nothing was changed; add --yes to go ahead without a terminal", 2)
    with redirect_stdout(sys.stderr):  # click prints the last space of a question to standard output
        is_confirmed = click.confirm(question, err=True)
    if not is_confirmed:
        fail("nothing was changed")
    return True


def print_left(left: Mapping[str, str], count: int) -> None:
    """List what an action has left, on standard error."""
    for task_id, why in left.items():
        reason, start, command = why.partition("`converge ")  # a command needs its keys and names whole
        click.echo(printable(f"Left {shorten_ids(task_id)}: {shorten_ids(reason)}{start}{command}"), err=True)
    if count > len(left):
        click.echo(f"… and {count - len(left):,} more", err=True)
