"""`converge backtest`."""

import asyncio
import json
import logging
import sys
from contextlib import redirect_stdout
from importlib.metadata import entry_points
from typing import Any

import click
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn

from converge.application import find_config
from converge.cli._backtest_report import Report
from converge.cli._env_file import env_file_option
from converge.cli._options import json_option, store_option
from converge.cli._output import EXIT_INTERRUPTED, console, fail
from converge.cli._selector import parsed_by, selector_options
lazy from converge.inspection import Selector


def _parse_budget(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError:
        raise ValueError(f"""{text} is no JSON; write it as in '{{"money": 2}}'""") from None


@click.command()
@click.argument("program", type=click.Path(), required=False)
@click.argument("task_ids", metavar="[ID]...", nargs=-1)
@selector_options("done", "failed", "declined")
@click.option("--limit", type=click.IntRange(min=1), default=20, show_default=True, help="How many of the latest.")
@click.option(
    "--live",
    multiple=True,
    metavar="NAME",
    help="Really run this harmless tool, step or check; may be repeated. `model` resends unchanged requests, and "
    "`around_task` lets those hooks connect.",
)
@click.option(
    "--recorded",
    type=click.Choice(["instructions"]),
    help="Give computed instructions their old texts. An agent that has some needs this or `--live instructions`.",
)
@click.option(
    "--budget",
    metavar="JSON",
    default='{"requests": 200}',
    show_default=True,
    callback=parsed_by(_parse_budget),
    help="The requests, tokens or money that all models together may use.",
)
@click.option(
    "--evaluator",
    metavar="MODULE:FUNCTION",
    help="Gets (question, before, after) for a changed answer; returns None or an objection.",
)
@click.option("--progress/--no-progress", default=None, help="Show a progress bar.  [default: on a terminal]")
@env_file_option
@json_option
@store_option
def backtest(
    program: str | None,
    task_ids: tuple[str, ...],
    selector: Selector,
    limit: int,
    progress: bool | None,
    as_json: bool,
    store: str | None,
    **options: Any,
) -> None:
    """Let PROGRAM do finished tasks again, and name those in which it would act or answer otherwise.

    PROGRAM is as for `converge run`. Its workflows, models and read-only tools run. Each other step, tool and approval
    gets its recorded answer, and the store is only read. Customers' words go to the model's vendor and to the terminal.

    Code outside of steps and tools runs too: imports, set-up, `around_task`, MCP servers, and the bodies of workflows.
    A body that opens a connection, starts a process, or calls a tool or a task function directly is stopped. One that
    writes a file or uses an open connection is not. Log records go to standard error, and to no handler of PROGRAM.

    Exit codes: 0 no effect or result differs, 1 one does, 2 wrong usage, or a task was skipped, or none was found.
    """
    if (target := program or find_config()) is None:
        raise click.UsageError("Which program? Name the one that you will deploy, as in `converge backtest shop.py`.")
    context = click.get_current_context()
    has_limit = context.get_parameter_source("limit") is click.core.ParameterSource.COMMANDLINE
    if task_ids and (selector or selector.statuses or has_limit):
        raise click.UsageError("Give either the ids of tasks, or a selector and --limit, not both.")
    # A program reads CONVERGE_STORE itself, unless it names a store.
    options["store"] = (
        store if context.get_parameter_source("store") is click.core.ParameterSource.COMMANDLINE else None
    )
    logging.getLogger("converge").setLevel(logging.CRITICAL)  # a task that fails is a verdict here, and no incident

    report = Report(sys.stdout, as_json=as_json)
    columns = TextColumn("tasks"), BarColumn(), MofNCompleteColumn()
    is_shown = sys.stderr.isatty() if progress is None else progress
    bar = Progress(*columns, console=console(stderr=True), disable=not is_shown, redirect_stdout=False, transient=True)
    try:
        with bar, redirect_stdout(sys.stderr):  # what the program prints is no part of the report
            asyncio.run(_run(str(target), options, task_ids, selector, limit, report, bar))
    except KeyboardInterrupt:
        report.finish()
        raise SystemExit(EXIT_INTERRUPTED) from None
    except Exception:
        if report.counts:  # those verdicts have cost money
            report.finish()
        raise
    report.finish()
    raise SystemExit(report.exit_code)


async def _run(
    program: str,
    options: dict[str, Any],
    task_ids: tuple[str, ...],
    selector: Selector,
    limit: int,
    report: Report,
    bar: Progress,
) -> None:
    row = bar.add_task("", total=None)

    def add(verdict: dict[str, Any]) -> None:
        report.add(verdict)
        bar.advance(row)

    async with _load_backtest()(program, **options) as running:
        tasks = await running.choose(task_ids, selector, limit)
        untried = () if task_ids or selector.name else running.obstacles
        report.begin(len(tasks), running.totals, untried)
        bar.update(row, total=len(tasks))
        await running.try_all(tasks, add)


def _load_backtest() -> Any:  # noqa: ANN401  # core's `open_backtest`
    """A backtest takes over its process, so core offers it to this command alone, and under no public name."""
    point = next(iter(entry_points(group="converge.backtest")), None)
    if point is None:
        fail("the installed converge-core has no backtests; install the same version as that of converge-cli", 2)
    return point.load()
