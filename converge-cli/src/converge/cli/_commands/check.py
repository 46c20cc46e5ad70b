"""`converge check`."""

import asyncio
import os
import sys
from contextlib import redirect_stdout
from typing import Any
lazy from collections.abc import AsyncIterator

import click
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

from converge.app import check_workflows
from converge.application import find_config
from converge.cli._env_file import env_file_option
from converge.cli._options import json_option, store_option
from converge.cli._output import console, counted, print_json, printable
from converge.core.text import shorten_ids


@click.command()
@click.argument("program", type=click.Path(), required=False)
@click.option("--only", multiple=True, metavar="NAME", help="Check only this function or agent; may be repeated.")
@click.option("--processes", type=click.IntRange(1, 256), help="For thousands of tasks.  [default: the CPUs, up to 4]")
@click.option("--progress/--no-progress", default=None, help="Show a progress bar.  [default: on a terminal]")
@env_file_option
@json_option
@store_option
def check(
    program: str | None,
    only: tuple[str, ...],
    processes: int | None,
    progress: bool | None,
    as_json: bool,
    store: str | None,
) -> None:
    """Name the open tasks and stored schedules that would not fit PROGRAM after its deploy.

    PROGRAM is as for `converge run`. The code of its workflows runs, but no step does, and the store is only read.
    It also names each user's id that would be refused because several tenants have used it.

    If a stored schedule does not fit, give the new parameter a default, or set the schedule again, or delete it.

    Exit codes: 0 all fit, 1 some do not, 2 wrong program or usage.
    """
    if (target := program or find_config()) is None:
        raise click.UsageError("Which program? Name the one that you will deploy, as in `converge check jobs.py`.")
    is_given = click.get_current_context().get_parameter_source("store") is click.core.ParameterSource.COMMANDLINE
    columns = TextColumn("open tasks"), BarColumn(), MofNCompleteColumn()
    is_shown = sys.stderr.isatty() if progress is None else progress
    with Progress(*columns, console=console(stderr=True), disable=not is_shown, redirect_stdout=False) as bar:
        row = bar.add_task("", total=None)
        verdicts = check_workflows(
            str(target),
            store=store if is_given else None,  # a program reads CONVERGE_STORE itself, unless it names a store
            only=only,
            processes=processes or min(os.cpu_count() or 1, 4),
            on_progress=lambda done, total: bar.update(row, completed=done, total=total),
        )
        with redirect_stdout(sys.stderr):  # what workflows print is no part of the report
            count, misfits = asyncio.run(_collect_misfits(verdicts))
    if as_json:
        print_json({"checked": count, "misfits": misfits})
    else:
        _print_report(count, misfits)
    if misfits:
        raise SystemExit(1)


async def _collect_misfits(verdicts: AsyncIterator[dict[str, Any]]) -> tuple[int, list[dict[str, Any]]]:
    """Return how many workflows were checked, and the tasks, schedules and users' ids that do not fit."""
    count = 0
    misfits = []
    async for verdict in verdicts:
        if _is_of_workflow(verdict):
            count += 1
        if verdict["misfit"] is not None:
            misfits.append(verdict)
    return count, misfits


def _is_of_workflow(verdict: dict[str, Any]) -> bool:
    return verdict.keys().isdisjoint({"schedule", "function", "user"})


def _print_tasks(misfits: list[dict[str, Any]]) -> None:
    for misfit in misfits:
        click.echo(printable(f"{shorten_ids(misfit['id'])} {misfit['title']}: {misfit['misfit']}"))


def _print_report(count: int, misfits: list[dict[str, Any]]) -> None:
    workflows = [misfit for misfit in misfits if _is_of_workflow(misfit)]
    tasks = [misfit for misfit in misfits if "function" in misfit and not misfit["is_gone"]]
    stranded = [misfit for misfit in misfits if "function" in misfit and misfit["is_gone"]]
    schedules = [misfit for misfit in misfits if "schedule" in misfit]
    users = [misfit for misfit in misfits if "user" in misfit]
    _print_tasks(workflows)
    verb = "does" if len(workflows) == 1 else "do"
    click.echo(f"{len(workflows):,} of {counted(count, 'open workflow')} {verb} not fit this code")
    if tasks:
        _print_tasks(tasks)
        click.echo(
            f"{counted(len(tasks), 'other open task')} would fail with this code; "
            "let the code take the stored arguments, or deploy it later"
        )
    if stranded:
        _print_tasks(stranded)
        click.echo(
            f"{counted(len(stranded), 'other open task')} would find no worker with this code; "
            "keep each old name with name=, or deploy later. If other programs share the store, use --only"
        )
    if schedules:
        for misfit in schedules:
            click.echo(printable(f"{misfit['title']}: {misfit['misfit']}"))
        click.echo(
            f"{counted(len(schedules), 'stored schedule')} cannot run with this code; "
            "let the code take the stored arguments, or set or delete each schedule"
        )
    if users:
        for misfit in users:
            click.echo(printable(f"{misfit['title']}: {misfit['misfit']}"))
        click.echo(
            f"{counted(len(users), 'user id')} would be refused. If an id means the same person under every tenant, "
            "write App(global_user_ids=True), or set global_user_ids in [run]. Otherwise put the tenant in front of "
            "each id, and erase the shared chats with `converge forget --user ID`"
        )
