"""`converge schedules`: list and change the schedules that programs have set."""

import time
from contextlib import contextmanager
from dataclasses import asdict
from itertools import islice
lazy from collections.abc import Iterator

import click

from converge.cli._options import (
    audit,
    chosen_store,
    fail_if_dismissed,
    is_listing,
    json_option,
    open_store,
    store_option,
)
from converge.cli._output import counted, fail, print_json_list, print_rows, printable
from converge.cli._selector import parsed_by
from converge.coordination.task_manager import TaskManager
from converge.core.text import readable_duration, shorten_ids
from converge.inspection import ScheduleSummary, StoredSchedules, current_user
from converge.ops import Operator
from converge.ops._text import parse_time
lazy from converge.core.store import Store

_function = click.argument("function")
_name = click.argument("name")


@click.group(invoke_without_command=True)
@click.option("--function", metavar="FUNCTION", help="Only those of this function or agent.")
@click.option("--user", metavar="USER", help="Only those that work for this user.")
@click.option("--after", nargs=2, metavar="FUNCTION NAME", help="Begin after this schedule.")
@click.option("--limit", type=click.IntRange(min=1), default=100, metavar="N", help="The most to list. Default: 100.")
@json_option
@store_option
def schedules(
    function: str | None, user: str | None, after: tuple[str, str] | None, limit: int, as_json: bool, store: str | None
) -> None:
    """List the schedules that programs have set, by function and name; or change one.

    Those of @app.every are in the code, and `converge tasks` shows their next times.
    """
    if not is_listing():
        return
    with _open_schedule_store(store, read_only=True) as opened:
        found = StoredSchedules(TaskManager(opened), user=user).select(function, after=after)
        page = islice(found, limit)
        if as_json:
            print_json_list(map(asdict, page))
        elif not print_rows(("function", "name", "when", "user", "last task", "next run"), map(_row, page)):
            click.echo("no stored schedules", err=True)
        if next(found, None) is not None:
            click.echo("There are more: raise --limit, or name the last one with --after FUNCTION NAME.", err=True)


def _row(schedule: ScheduleSummary) -> list[str]:
    if schedule.next_at is None:
        next_run = f"none: {schedule.paused}"
    elif (seconds := schedule.next_at - time.time()) > 0:
        next_run = f"in {readable_duration(seconds)}"
    else:
        next_run = f"due for {readable_duration(-seconds)}; it waits for a worker"
    last_task = shorten_ids(schedule.last_task or "-")
    return [schedule.function, schedule.name, schedule.when or "-", schedule.user or "-", last_task, next_run]


@schedules.command("pause")
@_function
@_name
@click.option("--reason", metavar="TEXT", help="The reason, for the list and the audit trail.")
@store_option
def _pause(function: str, name: str, reason: str | None, store: str | None) -> None:
    """Skip the times of a schedule until it is resumed. Its tasks go on."""
    shown = f"paused by {current_user()}" + (f": {reason}" if reason else "")
    with _open_schedule_store(store) as opened:
        StoredSchedules(TaskManager(opened)).pause(function, name, reason=shown)
        Operator(opened).record("schedules pause", f"{function} {name}", reason=reason)
    click.echo(printable(f"Paused the schedule {name} of {function}."))


@schedules.command("resume")
@_function
@_name
@store_option
def _resume(function: str, name: str, store: str | None) -> None:
    """Let a paused schedule go on with its next time."""
    with _open_schedule_store(store) as opened:
        StoredSchedules(TaskManager(opened)).resume(function, name)
        audit(opened, "schedules resume", f"{function} {name}")
    click.echo(printable(f"Resumed the schedule {name} of {function}."))


@schedules.command("delete")
@_function
@_name
@store_option
def _delete(function: str, name: str, store: str | None) -> None:
    """Delete a schedule. Its tasks go on."""
    with _open_schedule_store(store) as opened:
        if not StoredSchedules(TaskManager(opened)).delete(function, name):
            fail(f"{function} has no schedule {name!r}; `converge schedules` lists those that exist")
        audit(opened, "schedules delete", f"{function} {name}")
    click.echo(printable(f"Deleted the schedule {name} of {function}."))


@schedules.command("backfill")
@_function
@_name
@click.argument("times", metavar="TIME[..TIME]")
@store_option
def _backfill(function: str, name: str, times: str, store: str | None) -> None:
    """Submit a task for each past time that has none, such as in 2026-12-20..now, and print the ids."""
    with _open_schedule_store(store) as opened:
        task_ids = StoredSchedules(TaskManager(opened)).backfill(function, name, times)
        audit(opened, "schedules backfill", f"{function} {name} {times}", len(task_ids))
    for task_id in task_ids:
        click.echo(task_id)
    click.echo(f"Submitted {counted(len(task_ids), 'task')}; a time that had a task was left alone.", err=True)


@schedules.command("dismiss")
@_function
@click.option("--through", metavar="TIME", callback=parsed_by(parse_time), help="Leave the times after this one.")
@store_option
def _dismiss(function: str, through: float | None, store: str | None) -> None:
    """End the need for the times that a function's schedules did not run, without running them."""
    with _open_schedule_store(store) as opened:
        if not StoredSchedules(TaskManager(opened)).dismiss_missed(function, through=through):
            fail_if_dismissed(opened, "schedules dismiss", function)
            fail(f"{function} has no such missed times; `converge alerts` lists the functions that have")
        audit(opened, "schedules dismiss", function)
    click.echo(printable(f"Dismissed the missed times of {function}{'' if through is None else ' up to that time'}."))


@contextmanager
def _open_schedule_store(store: str | None, *, read_only: bool = False) -> Iterator[Store]:
    with open_store(chosen_store(store), read_only=read_only) as opened:
        try:
            yield opened
        except (LookupError, PermissionError, ValueError) as error:
            fail(str(error))
