"""`converge state` and `converge ask`: talk to a running workflow."""

import asyncio
import json
from contextlib import closing

import click

from converge.cli._options import audit, chosen_store, complete_id, full_id, json_value, open_store, store_option
from converge.cli._output import EXIT_TIMED_OUT, fail
from converge.coordination.task_io import ask_task, workflow_state
from converge.coordination.task_manager import TaskManager
from converge.core.plain import Plain, to_json
from converge.inspection import TaskSubmitter
lazy from converge.cli._row_cleaner import ReadOptions, RowCleaner

_task_id = click.argument("task_id", metavar="ID", shell_complete=complete_id)


@click.command()
@_task_id
@store_option
def state(task_id: str, store: str | None) -> None:
    """Print, as JSON, what a workflow or its latest retry has last given to set_state; null if nothing."""
    with open_store(chosen_store(store), read_only=True) as opened, closing(TaskManager(opened)) as manager:
        value = workflow_state(manager, full_id(manager, task_id))
    click.echo(json.dumps(to_json(value)))


@click.command()
@_task_id
@click.argument("name")
@click.argument("arguments", default="[]")
@click.option("--key", help="Ask only once, however often this is called with this key.")
@click.option(
    "--wait", type=click.FloatRange(min=0), default=60, metavar="SECONDS", help="The longest wait. Default: 60."
)
@store_option
def ask(task_id: str, name: str, arguments: str, key: str | None, wait: float, store: str | None) -> None:
    """Put the question NAME to a running workflow, and print its reply as JSON. For an agent, use `submit --ask`.

    ARGUMENTS are a JSON list or an object by their names, or @FILE, or - for standard input. The exit code is 1 if the
    workflow refuses, fails or has ended, and 124 if it has not answered in time.
    """
    given = json_value(arguments, "arguments", """write '["Rome"]' or '{"city": "Rome"}'.""", exact=True)
    with open_store(chosen_store(store)) as opened, closing(TaskManager(opened)) as manager:
        task_id = full_id(manager, task_id)
        is_file = arguments == "-" or arguments.startswith("@")
        if is_file and isinstance(given, dict):
            given = _read_as_submit_does(given, manager, task_id, name)
        audit(opened, "ask", f"{task_id} {name}")  # first, as a question can take effect after this command has ended
        try:
            reply = asyncio.run(ask_task(manager, task_id, name, given, key=key, timeout=wait))
        except TimeoutError as error:
            fail(str(error), EXIT_TIMED_OUT)
        except (TypeError, ValueError) as error:
            fail(str(error))
    if reply["status"] != "answered":
        fail(reply["value"])
    click.echo(json.dumps(to_json(reply["value"])))


def _read_as_submit_does(given: dict[str, Plain], manager: TaskManager, task_id: str, name: str) -> dict[str, Plain]:
    """Return the arguments from a file, with numbers and dates in the form that their parameters take.

    The parameters are known only once the workflow waits for the question `name`.
    """
    submitter = TaskSubmitter(manager)
    parameters = submitter.parameters(name, task_id=task_id) or {}
    choices = submitter.choices(name, task_id=task_id)
    no_options = ReadOptions({}, {}, None, None, (), (), None)
    try:
        return RowCleaner(None if "**" in parameters else parameters, choices, no_options).json(given)
    except (TypeError, ValueError) as error:
        fail(f"{error}. `ask` has no options for that, so write numbers as 1234.5, and dates as 2026-03-24")
