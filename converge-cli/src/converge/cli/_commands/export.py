"""`converge export`."""

import sys
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Final

import click
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

from converge.cli._options import chosen_store, open_store, store_option
from converge.cli._output import console, counted, fail, join_names, printable
from converge.coordination.task_manager import TaskManager
from converge.inspection import StoreView
lazy from converge.core.store import Store

_MAX_LEFT_SHOWN: Final = 20


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option("--user", required=True, help="The user whose data to export.")
@click.option("--show", multiple=True, metavar="INPUT", help="Do not mask this input of agents; may be repeated.")
@click.option("--overwrite", is_flag=True, help="Replace FILE if it exists.")
@click.option("--progress/--no-progress", default=None, help="Show a progress bar.  [default: on a terminal]")
@store_option
def export(
    file: Path, user: str, show: tuple[str, ...], overwrite: bool, progress: bool | None, store: str | None
) -> None:
    """Write what the store has of a user to the zip FILE: all that `converge forget --user` would find.

    The store is only read, and only you can read FILE. The named inputs of agents may be hidden ones, so their values
    are masked. What may also hold the words of another user is left out, and listed. The zip has no tracebacks.

    Exit codes: 0 written, 1 the store has nothing of this user, 2 FILE exists or wrong usage.
    """
    if not user:
        raise click.UsageError("--user is empty; give the id that your tasks have as user=.")
    if not file.parent.is_dir():
        raise click.UsageError(printable(f"The folder {file.parent} does not exist; create it first."))
    columns = TextColumn("exporting"), BarColumn(), MofNCompleteColumn()
    is_shown = sys.stderr.isatty() if progress is None else progress
    bar = Progress(*columns, console=console(stderr=True), disable=not is_shown, transient=True)
    row = bar.add_task("", total=None)

    def show_progress(done: int, total: int) -> None:
        bar.update(row, completed=done, total=total)

    with open_store(chosen_store(store), read_only=True) as opened, closing(TaskManager(opened)) as manager:
        agents = _agent_names(opened)
        try:
            with bar:
                counts, masked, left = manager.export_user(
                    user, file, show=show, agents=agents, overwrite=overwrite, on_progress=show_progress
                )
        except FileExistsError:
            fail(f"{file} exists; choose another name, or add --overwrite", 2)
    if not any(counts.values()):
        _print_left(left)
        fail(f"the store has no data of the user {user!r}, so no file was written; check the id and --store")

    parts = [counted(count, kind.removesuffix("s")) for kind, count in counts.items() if count]
    click.echo(printable(f"Wrote {', '.join(parts)} to {file}."))
    if masked:
        advice = "If the user may see one, repeat this with --overwrite --show NAME"
        click.echo(printable(f"Masked the inputs that may be hidden ones: {join_names(masked)}. {advice}."), err=True)
    _print_left(left)


def _agent_names(store: Store) -> set[str]:
    """Return the names of the agents that run, or that have tasks of any user."""
    view = StoreView(store, open_limit=1)
    names = {row["name"] for row in view.functions()}
    for node in view.nodes():
        names.update(name for agent in node.agents for name in agent.capabilities)
    return names


def _print_left(left: dict[str, str]) -> None:
    for name, why in islice(left.items(), _MAX_LEFT_SHOWN):
        click.echo(printable(f"Left out {name}: {why}"), err=True)
    if len(left) > _MAX_LEFT_SHOWN:
        click.echo(f"Left out {len(left) - _MAX_LEFT_SHOWN:,} more.", err=True)
